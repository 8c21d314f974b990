"""TLS: a device is identified by its certificate, not by what its messages say."""

import re
import shutil
import ssl
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path
from queue import SimpleQueue
from typing import Any

import grpc
import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.x509.oid import ExtendedKeyUsageOID
from support.cluster import PATIENCE_S, SMALL, devices, read_rounds, serving, wait_until
from support.loopback import LoopbackServer, loopback_server
from support.parity import run_simulated
from support.scripts.stranger import Stranger, join, open_channel, request
from support.simulated_clock import FakeClock

from comlad.experiment.toml_tables import read_experiment
from comlad_deploy.keys.authority import make_keys
from comlad_deploy.keys.certificates import load_certificate, load_key, to_pem
from comlad_device.connection.reconnect import ServerRefusedError
from comlad_server.setup.prepare import prepare

pytestmark = [pytest.mark.central, pytest.mark.integration]

DAY = timedelta(days=1)
HOUR_AGO = datetime.now(UTC) - timedelta(hours=1)


@pytest.fixture(scope="module")
def waiting(keys: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[LoopbackServer]:
    """A server with TLS that waits for its four devices."""
    with loopback_server(SMALL, tmp_path_factory.mktemp("waiting"), keys=keys) as server:
        yield server


def refusal(server: LoopbackServer, keys: Path, *devices: int) -> str:
    """Why a device client ends."""
    with pytest.raises(ServerRefusedError) as caught:
        server.connect(devices, keys).result(PATIENCE_S)
    return str(caught.value)


def uri(name: str) -> x509.GeneralName:
    return x509.UniformResourceIdentifier(name)


def issue_keys(
    keys: Path, directory: Path, names: Sequence[x509.GeneralName], begin: datetime
) -> Path:
    """Keys with a certificate of the same CA, with any names, valid for a day."""
    shutil.copytree(keys / "device-0", directory)
    builder = (
        x509.CertificateBuilder()
        .issuer_name(load_certificate(keys / "ca.pem").subject)
        .subject_name(x509.Name([]))
        .public_key(load_key(directory / "key.pem").public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(begin)
        .not_valid_after(begin + DAY)
        .add_extension(x509.ExtendedKeyUsage([ExtendedKeyUsageOID.CLIENT_AUTH]), critical=False)
    )
    if names:
        builder = builder.add_extension(x509.SubjectAlternativeName(names), critical=False)
    certificate = builder.sign(load_key(keys / "ca.key"), hashes.SHA256())
    (directory / "cert.pem").write_bytes(to_pem(certificate))
    return directory


@pytest.mark.long
def test_processes_with_keys_give_the_model_of_the_simulation(tmp_path: Path) -> None:
    keys = tmp_path / "keys"
    make_keys(keys, 4, ["1-3"])

    with (
        serving(SMALL, tmp_path, listen="[::1]:0", keys=keys) as server,
        devices(server.address, 0, keys=keys),
        devices(server.address, None, keys=keys / "devices-1-3"),
    ):
        summary = server.finish()

    simulated = run_simulated(prepare(read_experiment(SMALL)), tmp_path / "simulated")
    assert summary["transport"] == "mtls"
    assert summary["model_sha256"] == simulated["model_sha256"]
    assert not summary["faults"]["by_device"]
    for record in read_rounds(server.out):
        for counted in record["bytes"].values():
            assert counted["payload"] <= counted["message"] < counted["tcp"]


class TestCertificatesThatAreRefused:
    @pytest.mark.long
    def test_none(self, waiting: LoopbackServer) -> None:
        with devices(waiting.address, 0) as (process,):
            _, errors = process.communicate(timeout=PATIENCE_S)

        assert process.returncode == 1
        assert re.fullmatch(
            f"comlad-device: .*{waiting.address}.*UNAUTHENTICATED.*--keys.*\n", errors
        )

    def test_of_another_ca(self, waiting: LoopbackServer, keys: Path, tmp_path: Path) -> None:
        make_keys(tmp_path, 1)
        other = tmp_path / "device-0"

        # The device refuses the server's certificate; then only the server refuses the device's.
        assert re.match("UNAUTHENTICATED: .*different CA", refusal(waiting, other))
        shutil.copy(keys / "ca.pem", other)
        certificate = re.escape(str(other / "cert.pem"))
        assert re.match(f"UNAUTHENTICATED: .*{certificate}", refusal(waiting, other))

    def test_not_yet_valid_is_tried_again(
        self, waiting: LoopbackServer, keys: Path, tmp_path: Path, caplog: pytest.LogCaptureFixture
    ) -> None:
        own = issue_keys(keys, tmp_path / "own", [uri("urn:comlad:devices:0")], HOUR_AGO + DAY)

        client = waiting.connect([], own)

        wait_until(lambda: "server's CA; trying again" in caplog.text, "a warning")
        assert client.cancel()

    def test_expired(self, waiting: LoopbackServer, keys: Path, tmp_path: Path) -> None:
        first = datetime.now(UTC) - 2 * DAY
        own = issue_keys(keys, tmp_path / "own", [uri("urn:comlad:devices:0")], first)

        reason = refusal(waiting, own)

        dates = f"from {first:%Y-%m-%d %H:%M} to {first + DAY:%Y-%m-%d %H:%M} UTC"
        certificate = re.escape(str(own / "cert.pem"))
        assert re.match(f"UNAUTHENTICATED: .*{certificate}.*{dates}", reason)

    def test_of_another_device(self, waiting: LoopbackServer, keys: Path) -> None:
        reason = refusal(waiting, keys / "device-0", 1)

        assert all(fact in reason for fact in ("PERMISSION_DENIED", "device 0", "device 1"))

    def test_of_a_device_that_the_experiment_lacks(
        self, waiting: LoopbackServer, keys: Path
    ) -> None:
        reason = refusal(waiting, keys / "device-7")

        assert all(fact in reason for fact in ("NOT_FOUND", "device 7", "0 to 3"))

    @pytest.mark.parametrize(
        ("role", "reason"),
        [
            ("watcher", "PERMISSION_DENIED: .*watcher"),
            ("server", "UNAUTHENTICATED: .*cert.pem"),
        ],
    )
    def test_of_another_role(
        self, waiting: LoopbackServer, keys: Path, role: str, reason: str
    ) -> None:
        assert re.match(reason, refusal(waiting, keys / role))

    @pytest.mark.parametrize(
        ("names", "found"),
        [
            ([], "no name"),
            ([uri("urn:comlad:device:0")], "urn:comlad:device:0"),
            (
                [uri("urn:comlad:devices:0"), uri("urn:comlad:watcher")],
                "urn:comlad:devices:0, urn:",
            ),
            ([x509.DNSName("urn:comlad:devices:0")], "no name"),
        ],
        ids=["no name", "an unknown name", "two names", "a name of another kind"],
    )
    def test_without_an_identity(
        self,
        waiting: LoopbackServer,
        keys: Path,
        tmp_path: Path,
        names: list[x509.GeneralName],
        found: str,
    ) -> None:
        own = issue_keys(keys, tmp_path / "own", names, HOUR_AGO)
        with Stranger(waiting.address, keys=own) as device:
            code = device.call.code()
            details = device.call.details()

        assert code == grpc.StatusCode.UNAUTHENTICATED
        assert found in details
        assert "urn:comlad:devices:0" in details


@pytest.mark.long
def test_a_connection_outlasts_its_certificate(tmp_path: Path, keys: Path) -> None:
    one = SMALL | {"rounds": 2, "devices": {"count": 1}}
    with loopback_server(one, tmp_path, keys=keys) as server:
        end = datetime.now(UTC) + timedelta(seconds=8)
        own = issue_keys(keys, tmp_path / "own", [uri("urn:comlad:devices:0")], end - DAY)
        with Stranger(server.address, [0], own) as device:
            asked = device.read_round()
            wait_until(lambda: datetime.now(UTC) > end + timedelta(seconds=1), "the expiry")
            part = {"slot": 0, "values": bytes(4 * 20)}
            reply = {"round": asked.round, "plan_id": asked.plan_id, "parts": [part]}
            device.send(request(reply=reply))
            following = device.read_round()
            reason = refusal(server, own)

    assert following.round == 1
    assert re.match(f"UNAUTHENTICATED: .*{own}/cert.pem", reason)


def test_a_device_with_keys_refuses_a_server_without_tls(tmp_path: Path, keys: Path) -> None:
    with loopback_server(SMALL, tmp_path) as server:
        reason = refusal(server, keys / "device-0")

    assert re.match("UNAUTHENTICATED: .*TLS.*WRONG_VERSION_NUMBER", reason)


def test_a_join_without_ids_is_for_all_devices_of_the_certificate(
    waiting: LoopbackServer, keys: Path, tmp_path: Path
) -> None:
    own = issue_keys(keys, tmp_path / "own", [uri("urn:comlad:devices:0-1,3")], HOUR_AGO)

    with Stranger(waiting.address, [], own) as device:
        welcome = device.welcome

    assert list(welcome.device_ids) == [0, 1, 3]
    assert len(welcome.device_keys) == 3


def test_only_devices_can_fetch_the_dataset(waiting: LoopbackServer, keys: Path) -> None:
    with open_channel(waiting.address, keys / "watcher") as channel:
        fetch: Any = channel.unary_stream("/comlad.v1.TrainingService/FetchDataset")
        with pytest.raises(grpc.RpcError) as error:
            next(fetch(b"", wait_for_ready=True))

    assert error.value.code() == grpc.StatusCode.PERMISSION_DENIED


class TestSeveralConnectionsWithOneKey:
    def test_have_at_most_four_open_calls(self, waiting: LoopbackServer, keys: Path) -> None:
        ended: SimpleQueue[Any] = SimpleQueue()
        with ExitStack() as stack:
            silent = [
                stack.enter_context(Stranger(waiting.address, keys=keys / "device-9"))
                for _ in range(5)
            ]
            for stranger in silent:
                stranger.call.add_done_callback(ended.put)
            refused = ended.get(timeout=PATIENCE_S)
            still_open = [stranger for stranger in silent if not stranger.call.done()]

        assert refused.code() == grpc.StatusCode.RESOURCE_EXHAUSTED
        assert all(fact in refused.details() for fact in ("4 ", "device 9"))
        assert len(still_open) == 4

    def test_have_one_accepted_reply_in_a_round(self, tmp_path: Path, keys: Path) -> None:
        def reply(asked: Any) -> Any:
            part = {"slot": 0, "values": bytes(4 * 20)}
            return request(reply={"round": asked.round, "plan_id": asked.plan_id, "parts": [part]})

        two = SMALL | {"rounds": 2, "devices": {"count": 2, "deadline_s": PATIENCE_S}}
        with (
            loopback_server(two, tmp_path, keys=keys) as server,
            Stranger(server.address, [0], keys / "device-0") as older,
            Stranger(server.address, [1], keys / "device-1") as other,
        ):
            asked = older.read_round()
            older.send(reply(asked))
            older.send(reply(asked))  # its rejection shows that the first reply has arrived
            assert older.read().HasField("rejection")
            with Stranger(server.address, [0], keys / "device-0") as newer:
                with pytest.raises(grpc.RpcError) as ended:
                    older.read()
                newer.send(reply(asked))
                second = newer.read().rejection
                other.send(reply(other.read_round()))
                for device in (newer, other):
                    device.send(reply(device.read_round()))
                summary = server.finish()

        assert ended.value.code() == grpc.StatusCode.ABORTED
        assert "newer connection" in str(ended.value.details())
        assert second.status == grpc.StatusCode.ALREADY_EXISTS.value[0]
        assert [record["missing"] for record in read_rounds(server.out)] == [[], []]
        assert summary["faults"]["by_device"] == {"0": {"missing": 0, "rejected": 0, "stray": 2}}

    def test_leave_the_newest_client_running(self, waiting: LoopbackServer, keys: Path) -> None:
        joined = waiting.count("ready")
        older = waiting.connect([], keys / "device-0")
        wait_until(lambda: waiting.count("ready") > joined, "the older client")
        newer = waiting.connect([], keys / "device-0")

        with pytest.raises(ServerRefusedError, match=r"^ABORTED: "):
            older.result(PATIENCE_S)
        assert not newer.done()
        newer.cancel()

    def test_are_suspended_if_they_join_too_often(
        self, keys: Path, tmp_path: Path, limit_clock: FakeClock
    ) -> None:
        with (
            loopback_server(SMALL, tmp_path, keys=keys) as server,
            open_channel(server.address, keys / "device-2") as channel,
        ):
            train: Any = channel.stream_stream("/comlad.v1.TrainingService/Train")

            def join_and_leave() -> Any:
                call = train(iter([join([]).SerializeToString()]), timeout=PATIENCE_S)
                with suppress(grpc.RpcError):
                    list(call)
                return call

            allowed = [join_and_leave().code() for _ in range(8)]  # the limit for one second
            ninth = join_and_leave()
            limit_clock.now = 0.99
            suspended = join_and_leave()
            limit_clock.now = 1.0  # the end of the first suspension
            later = join_and_leave()

        assert {*allowed, later.code()} == {grpc.StatusCode.OK}
        assert ninth.code() == grpc.StatusCode.RESOURCE_EXHAUSTED
        assert suspended.code() == grpc.StatusCode.UNAVAILABLE
        assert "suspended" in suspended.details()


def test_a_server_uses_renewed_keys_without_a_restart(tmp_path: Path) -> None:
    def serial_number(server: LoopbackServer) -> int:
        """Of the certificate that the server sends now."""
        host, _, port = server.address.rpartition(":")
        pem = ssl.get_server_certificate((host, int(port)), timeout=PATIENCE_S)
        return x509.load_pem_x509_certificate(pem.encode()).serial_number

    keys = tmp_path / "keys"
    make_keys(keys, 4)
    with (
        loopback_server(SMALL, tmp_path, keys=keys) as server,
        Stranger(server.address, [0], keys / "device-0") as early,
    ):
        shutil.copytree(keys / "device-1", tmp_path / "not renewed")
        before = serial_number(server)
        make_keys(keys, 4, renew=True)
        with (
            Stranger(server.address, [1], tmp_path / "not renewed"),
            Stranger(server.address, [2], keys / "device-2"),
            Stranger(server.address, [3], keys / "device-3"),
        ):
            after = serial_number(server)
            asked = early.read_round()

    assert asked.round == 0
    assert before != after == load_certificate(keys / "server" / "cert.pem").serial_number
