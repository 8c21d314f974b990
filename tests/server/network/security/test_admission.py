import asyncio
import shutil
from base64 import b64decode, b64encode
from collections.abc import Awaitable, Callable
from contextlib import ExitStack
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, cast

import grpc
import grpc.aio
import pytest
from support.expected_errors import raises
from support.notices import codes

from comlad.errors import MessageError, Status
from comlad.system.tls import PeerIdentity
from comlad_deploy.keys.authority import make_keys, revoke_keys
from comlad_deploy.keys.certificates import (
    issue_revocation_list,
    load_authority,
    load_certificate,
    to_pem,
)
from comlad_server.network.security import admission
from comlad_server.network.security.admission import Peers, peer_identity
from comlad_server.network.security.key_files import RevocationList
from comlad_server.records.findings import Finding

DEVICE = PeerIdentity.of_devices([0])


@pytest.fixture(autouse=True)
def fast(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(admission, "_POLL_S", 0.001)


@pytest.fixture
def own(tmp_path: Path) -> Path:
    """Keys of two devices."""
    make_keys(tmp_path, 2)
    return tmp_path


def call_of(directory: Path, identity: PeerIdentity = DEVICE) -> Any:
    """A call with the certificate in a directory."""

    class Context:
        def peer(self) -> str:
            return "ipv4:127.0.0.1:4711"

        def auth_context(self) -> dict[str, list[bytes]]:
            pem = (directory / "cert.pem").read_bytes()
            return {"x509_pem_cert": [pem], "peer_uri": [identity.uri.encode()]}

    return cast(Any, Context())


def follow(
    peers: Peers,
    test: Callable[[list[Any]], Awaitable[None]],
    on_revoked: Callable[[int, str], object] = lambda *_: None,
) -> list[Any]:
    """Run a test while the peers are followed; returns the events."""
    events: list[Any] = []

    async def run() -> None:
        monitor = asyncio.create_task(peers.monitor(events.append, on_revoked))
        await asyncio.wait_for(test(events), 60)
        monitor.cancel()

    asyncio.run(run())
    return events


async def until(condition: Callable[[], bool]) -> None:
    while not condition():
        await asyncio.sleep(0.001)


def refusal(peers: Peers, directory: Path) -> MessageError | None:
    """Why a call with the certificate in a directory is refused."""

    async def call() -> MessageError | None:
        try:
            with peers.admitted(call_of(directory), "device"):
                return None
        except MessageError as error:
            return error

    return asyncio.run(call())


def test_refuses_revoked_keys_from_the_start(own: Path) -> None:
    revoke_keys(own, "0")
    peers = Peers(own)

    error = refusal(peers, own / "device-0")

    assert error is not None
    assert error.status is Status.PERMISSION_DENIED
    assert str(error).startswith("the certificate of device 0 was revoked on 20")
    assert refusal(peers, own / "device-1") is None


def test_a_key_has_four_calls_for_each_of_its_devices(own: Path) -> None:
    peers = Peers(own)
    context = call_of(own / "device-0", PeerIdentity.of_devices([0, 1]))

    async def run() -> None:
        with ExitStack() as calls:
            for _ in range(7):
                calls.enter_context(peers.admitted(context, "device"))
            with peers.admitted(context, "device"), raises("unavailable", error=MessageError):
                calls.enter_context(peers.admitted(context, "device"))
            calls.enter_context(peers.admitted(context, "device"))

    asyncio.run(run())


def test_ends_open_calls_when_their_key_is_revoked(own: Path) -> None:
    peers = Peers(own)
    ended: list[str] = []

    async def call(name: str) -> None:
        try:
            with peers.admitted(call_of(own / name), "device"):
                await asyncio.Event().wait()
        except MessageError:
            ended.append(name)
            await asyncio.sleep(0)  # the task can continue, and send the reason

    async def test(_: list[Any]) -> None:
        calls = [asyncio.create_task(call(name)) for name in ("device-0", "device-1")]
        await asyncio.sleep(0)
        revoke_keys(own, "0")
        await calls[0]
        calls[1].cancel()

    follow(peers, test)

    assert ended == ["device-0"]


def test_an_audits_revocation_lasts_until_its_own_finding_is_lifted(own: Path) -> None:
    serial_number = load_certificate(own / "device-0/cert.pem").serial_number
    finding = Finding(0, round=1, kind="wrong", reason="its reply differs")
    later = Finding(0, round=2, kind="wrong", reason="its reply differs")
    peers = Peers(own)

    peers.revoke_caught(serial_number, finding)
    peers.revoke_caught(serial_number, later)
    peers.restore_caught(serial_number, later)

    for server in (peers, Peers(own)):  # the second one has restarted
        assert refusal(server, own / "device-0") is not None
        assert refusal(server, own / "device-1") is None

    peers.restore_caught(serial_number, finding)

    for server in (peers, Peers(own)):
        assert refusal(server, own / "device-0") is None


def test_reports_the_revocation_of_a_device_that_has_left(own: Path) -> None:
    peers = Peers(own)
    revoked: list[int] = []

    async def test(_: list[Any]) -> None:
        for device in (0, 1):
            with peers.admitted(call_of(own / f"device-{device}"), "device") as call:
                peers.add_stream([device], call, end=lambda _: None)
        revoke_keys(own, "1")
        await until(lambda: bool(revoked))

    follow(peers, test, on_revoked=lambda device, _: revoked.append(device))

    assert revoked == [1]


def test_a_call_that_is_cancelled_otherwise_stays_cancelled(own: Path) -> None:
    async def run() -> None:
        with Peers(own).admitted(call_of(own / "device-0"), "device"):
            await asyncio.Event().wait()

    async def test() -> None:
        task = asyncio.create_task(run())
        await asyncio.sleep(0)
        task.cancel()
        await task

    with pytest.raises(asyncio.CancelledError):
        asyncio.run(test())


def older(keys: Path) -> bytes:
    """The list without the last revocation."""
    revoke_keys(keys, "0")
    data = (keys / "crl.pem").read_bytes()
    revoke_keys(keys, "1")
    return data


def of_another_authority(keys: Path) -> bytes:
    revoke_keys(keys, "0,1")
    make_keys(keys.parent / "other", 2)
    return (keys.parent / "other" / "crl.pem").read_bytes()


def tampered(keys: Path) -> bytes:
    """The list with another serial number in place of device 1's."""
    revoke_keys(keys, "0,1")
    _, *lines, _ = (keys / "crl.pem").read_text().splitlines()
    serial_number = load_certificate(keys / "device-1" / "cert.pem").serial_number
    number = serial_number.to_bytes(20).lstrip(b"\0")  # DER omits leading zeros
    data = b64decode("".join(lines))
    assert number in data
    data = data.replace(number, number[:-1] + bytes([number[-1] ^ 1]))
    return b"-----BEGIN X509 CRL-----\n%b\n-----END X509 CRL-----\n" % b64encode(data)


def incomplete(keys: Path) -> bytes:
    revoke_keys(keys, "0,1")
    return (keys / "crl.pem").read_bytes()[:200]


WRONG: dict[Callable[[Path], bytes], str] = {
    older: "(number 1)",
    of_another_authority: "signed",
    tampered: "signed",
    incomplete: "not a certificate revocation list",
}


@pytest.mark.parametrize("make", WRONG, ids=lambda make: make.__name__)
def test_keeps_its_list_if_the_new_one_is_wrong(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, make: Callable[[Path], bytes]
) -> None:
    keys = tmp_path / "keys"
    server = tmp_path / "server"
    make_keys(keys, 2)
    wrong = make(keys)
    shutil.copytree(keys / "server", server)
    peers = Peers(server)

    async def test(_: list[Any]) -> None:
        (server / "crl.pem").write_bytes(wrong)
        await until(lambda: WRONG[make] in caplog.text)

    follow(peers, test)

    assert "crl.pem" in caplog.text
    assert refusal(peers, keys / "device-1") is not None


def test_refuses_to_start_with_an_invalid_list(own: Path) -> None:
    (own / "server" / "crl.pem").write_text("-----BEGIN X509 CRL-----\n")

    with raises("unreadable", "--keys"):
        Peers(own)


@pytest.mark.parametrize("is_missing", [False, True])
def test_warns_if_the_list_is_missing(
    own: Path, caplog: pytest.LogCaptureFixture, is_missing: bool
) -> None:
    if is_missing:
        (own / "server" / "crl.pem").unlink()

    Peers(own / "server")

    assert ("no-revocation-list" in codes(caplog)) == is_missing


def test_reports_when_certificates_expire(own: Path) -> None:
    def end(path: Path) -> float:
        return load_certificate(path).not_valid_after_utc.timestamp()

    peers = Peers(own)

    async def test(events: list[Any]) -> None:
        await until(lambda: len(events) == 1)
        with peers.admitted(call_of(own / "device-0"), "device"):
            await until(lambda: len(events) == 2)
        await until(lambda: len(events) == 3)

    first, during, after = (event.expires for event in follow(peers, test))

    servers = {"server": end(own / "server" / "cert.pem"), "authority": end(own / "ca.pem")}
    assert first == after == servers
    assert during == servers | {"device-0": end(own / "device-0" / "cert.pem")}


class Call:
    """A call on a connection with these security properties."""

    def __init__(self, **properties: bytes) -> None:
        self._properties = {name: [value] for name, value in properties.items()}

    def auth_context(self) -> dict[str, list[bytes]]:
        return self._properties


def call(**properties: bytes) -> grpc.aio.ServicerContext[Any, Any]:
    return cast(grpc.aio.ServicerContext[Any, Any], Call(**properties))


def test_a_peer_without_tls_has_no_identity() -> None:
    assert peer_identity(call(transport_security_type=b"insecure"), "device") is None


def test_the_identity_of_a_peer_is_in_its_certificate() -> None:
    peer = call(transport_security_type=b"ssl", peer_uri=b"urn:comlad:devices:0-4,7")

    assert peer_identity(peer, "device") == PeerIdentity.of_devices([0, 1, 2, 3, 4, 7])


@pytest.mark.parametrize(
    "properties",
    [
        {"transport_security_type": b"ssl"},
        {"transport_security_type": b"ssl", "peer_uri": b"urn:comlad:devices:"},
        {"transport_security_type": b"ssl", "peer_uri": b"urn:comlad:\xff"},
        # gRPC has no such types today; a later one must not make certificates optional.
        {"transport_security_type": b"tls"},
        {},
    ],
)
def test_a_certificate_without_an_identity_is_rejected(properties: dict[str, bytes]) -> None:
    with pytest.raises(MessageError) as caught:
        peer_identity(call(**properties), "device")

    assert caught.value.status is Status.UNAUTHENTICATED


@pytest.mark.parametrize(
    ("name", "role", "denied_role"),
    [
        (b"devices:3", "device", "watcher"),
        (b"watcher", "watcher", "device"),
        (b"server", "watcher", "device"),
    ],
)
def test_a_certificate_has_exactly_one_role(name: bytes, role: str, denied_role: str) -> None:
    peer = call(transport_security_type=b"ssl", peer_uri=b"urn:comlad:" + name)

    with pytest.raises(MessageError) as caught:
        peer_identity(peer, denied_role)

    assert caught.value.status is Status.PERMISSION_DENIED
    assert peer_identity(peer, role) is not None


@pytest.mark.parametrize("keeps_entry", [True, False], ids=["added entry", "replaced entry"])
def test_a_second_revocation_ends_calls_too(own: Path, keeps_entry: bool) -> None:
    revoke_keys(own, "0")
    peers = Peers(own)
    now = datetime.now(UTC)
    names = ["device-0", "device-1"] if keeps_entry else ["device-1"]
    dates = {load_certificate(own / name / "cert.pem").serial_number: now for name in names}
    newer = issue_revocation_list(load_authority(own), RevocationList(2, dates), now)
    reasons: list[MessageError] = []

    async def run() -> None:
        events: list[Any] = []
        with peers.admitted(call_of(own / "device-1"), "device") as call:
            call.end = reasons.append
            (own / "server/crl.pem").write_bytes(to_pem(newer))
            monitor = asyncio.create_task(peers.monitor(events.append, lambda *_: None))
            await until(lambda: bool(events))
            monitor.cancel()

    asyncio.run(run())

    assert [reason.status for reason in reasons] == [Status.PERMISSION_DENIED]
