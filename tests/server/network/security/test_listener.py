"""TLS and the options of the gRPC server; test_hostile_peers.py tries the options."""

import logging
import os
import re
import shutil
import sys
from datetime import UTC, datetime, timedelta
from importlib import import_module
from pathlib import Path
from unittest.mock import Mock

import pytest
from support.cluster import SMALL
from support.expected_errors import raises
from support.loopback import loopback_server
from support.paths import ROOT
from support.samples import small
from support.systems import needs_posix

from comlad.errors import ConfigError, ErrorCode, RoundError
from comlad.system.tls import SERVER_IDENTITY, read_keys
from comlad_deploy.keys.authority import make_keys
from comlad_server.network.security.key_files import check_keys
from comlad_server.network.security.listener import (
    CertificateReloader,
    choose_transport,
    connection_limit,
    server_credentials,
    transport_options,
)
from comlad_server.training.inbox import transport_bound

pytestmark = pytest.mark.central

OPTION = re.compile(r'\("(grpc\.[\w.]+)"')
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

        assert str(own / "cert.pem") in error_of(own)

    def test_must_belong_together(self, own: Path, keys: Path) -> None:
        shutil.copy(keys / "device-0" / "key.pem", own)

        assert str(own / "key.pem") in error_of(own)

    def test_must_be_the_server_s(self, keys: Path) -> None:
        own = keys / "device-0"

        assert "urn:comlad:devices:0" in error_of(own)

    @pytest.mark.parametrize("begin", [-3 * DAY, 2 * DAY], ids=["expired", "not valid yet"])
    def test_must_be_valid_now(self, tmp_path: Path, begin: timedelta) -> None:
        now = datetime.now(UTC)
        make_keys(tmp_path, 1, days=1, now=now + begin)

        message = error_of(tmp_path, "invalid-value")

        first = now + begin - timedelta(hours=1)
        last = now + begin + DAY
        dates = f"is valid from {first:%Y-%m-%d %H:%M} to {last:%Y-%m-%d %H:%M}"
        name = "cert.pem" if begin < timedelta() else "ca.pem"
        assert f"{tmp_path / 'server' / name} is valid from {first:%Y-%m-%d %H:%M} to" in message
        assert (dates in message) == (name == "cert.pem")
        assert "comlad keys --sign or --renew" in message

    @needs_posix("permission bits")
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
        reloader = CertificateReloader(read_keys(tmp_path, SERVER_IDENTITY))

        make_keys(tmp_path, 1, renew=True)

        assert reloader.fetch() is not None
        assert reloader.fetch() is None

    def test_keeps_the_old_keys_until_both_files_are_replaced(
        self, tmp_path: Path, caplog: pytest.LogCaptureFixture
    ) -> None:
        make_keys(tmp_path / "old", 1)
        shutil.copytree(tmp_path / "old", tmp_path / "new")
        make_keys(tmp_path / "new", 1, renew=True)
        old = tmp_path / "old" / "server"
        new = tmp_path / "new" / "server"
        reloader = CertificateReloader(read_keys(old))

        shutil.copy(new / "key.pem", old)
        incomplete = reloader.fetch()
        shutil.copy(new / "cert.pem", old)
        os.utime(old / "cert.pem")

        assert incomplete is None
        assert [record.levelname for record in caplog.records] == ["WARNING"]
        assert reloader.fetch() is not None
        check_keys(read_keys(old), SERVER_IDENTITY)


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


class TestTransportOptions:
    def test_let_a_stream_send_one_message_ahead(self) -> None:
        prepared = small()
        options = dict(transport_options(prepared, 5, 20, 120))

        assert options["grpc.max_receive_message_length"] == transport_bound(prepared.method)
        assert options["grpc.http2.lookahead_bytes"] == transport_bound(prepared.method)

    def test_are_each_given_once(self) -> None:
        names = [name for name, _ in transport_options(small(), 5, 20, 120)]

        assert len(set(names)) == len(names)

    def test_have_names_that_grpc_knows(self) -> None:
        library = Path(str(import_module("grpc._cython.cygrpc").__file__)).read_bytes()
        sources = [
            path for root in ("server", "device", "common") for path in (ROOT / root).rglob("*.py")
        ]
        names = {name for path in sources for name in OPTION.findall(path.read_text("utf-8"))}

        # gRPC ignores unknown options without an error.
        assert len(names) > 10
        unknown = {name for name in names if name.encode() not in library}
        # Windows has no SO_REUSEPORT to turn off.
        assert unknown == ({"grpc.so_reuseport"} if sys.platform == "win32" else set())


if sys.platform == "win32":
    UNLIMITED = None
else:
    from resource import RLIM_INFINITY as UNLIMITED


@pytest.mark.parametrize(
    ("soft", "hard", "connections", "files"),
    [
        (4096, 4096, 5 + 1536, 4096),
        (100, 4096, 5 + 1536, 2 * 1541 + 128),
        (200, 200, 36, 200),
        (130, 130, 1, 130),
        (256, UNLIMITED, 5 + 1536, 2 * 1541 + 128),
        (UNLIMITED, UNLIMITED, 5 + 1536, UNLIMITED),
    ],
)
@needs_posix("a limit on open files")
def test_limits_connections_to_the_files_that_can_be_open(
    monkeypatch: pytest.MonkeyPatch, soft: int, hard: int, connections: int, files: int
) -> None:
    limits = [(soft, hard)]
    monkeypatch.setattr("resource.getrlimit", lambda _: limits[-1])
    monkeypatch.setattr("resource.setrlimit", lambda _, pair: limits.append(pair))

    assert connection_limit(small()) == connections
    assert limits[-1] == (files, hard)


@needs_posix("a limit on open files")
def test_refuses_to_start_without_files_for_a_connection(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("resource.getrlimit", lambda _: (100, 100))
    monkeypatch.setattr("resource.setrlimit", lambda *_: None)

    with pytest.raises(ConfigError, match="ulimit -n 3210"):
        connection_limit(small())


@pytest.mark.long
@needs_posix("a limit on open files")
def test_ends_a_run_only_if_its_processes_need_more_connections(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr("resource.getrlimit", lambda _: (132, 132))
    monkeypatch.setattr("resource.setrlimit", lambda *_: None)

    with loopback_server(SMALL, tmp_path) as server, server.devices([0, 1], [2, 3]):
        assert server.finish()["rounds"] == 10
    with loopback_server(SMALL, tmp_path / "b") as server, server.devices([0], [1], [2], [3]):
        with raises("unavailable", error=RoundError) as caught:
            server.finish()

    assert "2 connections" in str(caught.value)


@pytest.mark.parametrize("error", [ValueError, PermissionError])
@needs_posix("a limit on open files")
def test_keeps_the_open_file_limit_if_raising_it_is_forbidden(
    monkeypatch: pytest.MonkeyPatch, error: type[Exception]
) -> None:
    monkeypatch.setattr("resource.getrlimit", lambda _: (1024, 4096))
    monkeypatch.setattr("resource.setrlimit", Mock(side_effect=error))

    # 128 of the 1,024 files are reserved, and a connection needs two.
    assert connection_limit(small()) == 448
