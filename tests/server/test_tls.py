import logging
import os
import shutil
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any, cast

import grpc.aio
import pytest
from expected_errors import raises

from comlad.config import SERVER, PeerIdentity, read_keys
from comlad.errors import ErrorCode, MessageError, Status
from comlad_deploy.keys import make_keys
from comlad_server._tls import (
    CertificateReloader,
    choose_transport,
    peer_identity,
    server_credentials,
)
from comlad_server.certificates import check_keys

DAY = timedelta(days=1)


@pytest.fixture
def own(keys: Path, tmp_path: Path) -> Path:
    """A copy of the server's keys, for tests that change it."""
    return Path(shutil.copytree(keys / "server", tmp_path / "server"))


def error_of(directory: Path, code: ErrorCode = "mismatch") -> str:
    with raises(code, "--keys") as caught:
        server_credentials(directory)
    return str(caught.value)


class TestServerCredentials:
    @pytest.mark.parametrize("place", ["", "server"])
    def test_are_read_from_the_server_directory_or_the_one_above(
        self, keys: Path, place: str
    ) -> None:
        server_credentials(keys / place)

    @pytest.mark.parametrize("name", ["ca.pem", "cert.pem", "key.pem"])
    def test_name_a_file_that_cannot_be_read(self, own: Path, name: str) -> None:
        (own / name).write_text("-----BEGIN NOTHING-----\n")

        assert str(own / name) in error_of(own, "unreadable")

    def test_must_be_issued_by_the_authority_beside_them(self, own: Path, tmp_path: Path) -> None:
        make_keys(tmp_path / "other", 1)
        shutil.copy(tmp_path / "other" / "ca.pem", own)

        assert f"{own}/cert.pem" in error_of(own)

    def test_must_belong_together(self, own: Path, keys: Path) -> None:
        shutil.copy(keys / "device-0" / "key.pem", own)

        assert f"{own}/key.pem" in error_of(own)

    def test_must_be_the_server_s(self, keys: Path) -> None:
        own = keys / "device-0"

        assert "urn:comlad:devices:0" in error_of(own)

    @pytest.mark.parametrize("begin", [-3 * DAY, 2 * DAY], ids=["expired", "not valid yet"])
    def test_must_be_valid_now(self, tmp_path: Path, begin: timedelta) -> None:
        now = datetime.now(UTC)
        make_keys(tmp_path, 1, days=1, now=now + begin)

        message = error_of(tmp_path, "invalid-value")

        first, last = now + begin - timedelta(hours=1), now + begin + DAY
        dates = f"is valid from {first:%Y-%m-%d %H:%M} to {last:%Y-%m-%d %H:%M}"
        name = "cert.pem" if begin < timedelta() else "ca.pem"
        assert f"{tmp_path}/server/{name} is valid from {first:%Y-%m-%d %H:%M} to" in message
        assert (dates in message) == (name == "cert.pem")
        assert "comlad keys --sign or --renew" in message

    def test_warn_if_every_user_can_read_the_key(
        self, own: Path, caplog: pytest.LogCaptureFixture
    ) -> None:
        (own / "key.pem").chmod(0o644)

        server_credentials(own)

        assert f"can read {own}/key.pem (mode 644)" in caplog.text


class TestCertificateReloader:
    def test_returns_nothing_until_a_file_changes(self, own: Path) -> None:
        assert CertificateReloader(read_keys(own)).fetch() is None

    def test_returns_renewed_keys_once(self, tmp_path: Path) -> None:
        make_keys(tmp_path, 1)
        reloader = CertificateReloader(read_keys(tmp_path, SERVER))

        make_keys(tmp_path, 1, renew=True)

        assert reloader.fetch() is not None
        assert reloader.fetch() is None

    def test_keeps_the_old_keys_until_both_files_are_replaced(
        self, tmp_path: Path, caplog: pytest.LogCaptureFixture
    ) -> None:
        make_keys(tmp_path / "old", 1)
        shutil.copytree(tmp_path / "old", tmp_path / "new")
        make_keys(tmp_path / "new", 1, renew=True)
        old, new = tmp_path / "old" / "server", tmp_path / "new" / "server"
        reloader = CertificateReloader(read_keys(old))

        shutil.copy(new / "key.pem", old)
        incomplete = reloader.fetch()
        shutil.copy(new / "cert.pem", old)
        os.utime(old / "cert.pem")

        assert incomplete is None
        assert [record.levelname for record in caplog.records] == ["WARNING"]
        assert reloader.fetch() is not None
        check_keys(read_keys(old), SERVER)


class TestTransport:
    @pytest.mark.parametrize(
        ("listen", "keys", "insecure", "transport"),
        [
            ("127.0.0.1:0", None, False, "plaintext on loopback"),
            ("[::1]:0", None, False, "plaintext on loopback"),
            ("localhost:0", None, True, "plaintext on loopback"),
            ("0.0.0.0:0", None, True, "insecure"),
            ("0.0.0.0:0", Path("keys"), False, "mtls"),
            ("127.0.0.1:0", Path("keys"), False, "mtls"),
        ],
    )
    def test_follows_from_address_and_keys(
        self, listen: str, keys: Path | None, insecure: bool, transport: str
    ) -> None:
        assert choose_transport(listen, keys, insecure) == transport

    def test_must_be_chosen_if_other_hosts_can_connect(self) -> None:
        with raises("missing", "--keys"):
            choose_transport("[::]:0", None, False)

    def test_is_with_keys_or_insecure(self) -> None:
        with raises("conflict", "--insecure"):
            choose_transport("[::]:0", Path("keys"), True)

    def test_has_a_warning_if_it_is_insecure(self, caplog: pytest.LogCaptureFixture) -> None:
        with caplog.at_level(logging.WARNING):
            choose_transport("0.0.0.0:5757", None, True)

        assert "0.0.0.0:5757" in caplog.text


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


def test_the_certificate_of_a_watcher_is_rejected_for_a_device() -> None:
    watcher = call(transport_security_type=b"ssl", peer_uri=b"urn:comlad:watcher")

    with pytest.raises(MessageError) as caught:
        peer_identity(watcher, "device")

    assert caught.value.status is Status.PERMISSION_DENIED
