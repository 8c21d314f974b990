"""Explanations of failed connections."""

import errno
import shutil
import socket
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from pathlib import Path

import grpc
import pytest
from support.expected_errors import raises
from support.refusals import refusing
from support.system_hosts import resolve_names

from comlad.system.tls import SERVER_IDENTITY, read_keys
from comlad_deploy.keys.authority import make_keys
from comlad_deploy.keys.certificates import (
    Authority,
    issue_certificate,
    load_certificate,
    load_key,
    to_pem,
)
from comlad_device.connection import diagnosis
from comlad_device.connection.diagnosis import Cause, ConnectionFailure, explain_failure

DAY = timedelta(days=1)


@contextmanager
def server(directory: Path | None) -> Iterator[str]:
    """Start a bare gRPC server with possibly invalid keys, and yield its address."""
    with ThreadPoolExecutor(1) as threads:
        bare = grpc.server(threads)
        if directory is None:
            port = bare.add_insecure_port("127.0.0.1:0")
        else:
            keys = read_keys(directory)
            pair = keys.key, keys.certificate
            port = bare.add_secure_port(
                "127.0.0.1:0", grpc.ssl_server_credentials([pair], keys.ca, True)
            )
        bare.start()
        try:
            yield f"127.0.0.1:{port}"
        finally:
            bare.stop(None).wait()


def reason(directory: Path | None, own: Path | None) -> str | None:
    with server(directory) as address:
        failure = explain_failure(address, None if own is None else read_keys(own))
    return None if failure is None else failure.reason


def test_nothing_is_wrong_if_both_have_keys(keys: Path) -> None:
    assert reason(keys / "server", keys / "device-0") is None


def test_nothing_is_wrong_if_neither_has_keys() -> None:
    assert reason(None, None) is None


@pytest.mark.parametrize(
    ("server_has_keys", "fix"), [(True, "pass --keys"), (False, "does not use TLS")]
)
def test_is_refused_if_only_one_side_has_keys(keys: Path, server_has_keys: bool, fix: str) -> None:
    own = None if server_has_keys else read_keys(keys / "device-0")

    with server(keys / "server" if server_has_keys else None) as address:
        failure = explain_failure(address, own)

    assert failure is not None
    assert failure.cause is Cause.KEYS
    assert fix in failure.reason


@pytest.mark.parametrize("begin", [-3 * DAY, 2 * DAY], ids=["expired", "not yet valid"])
def test_names_the_dates_of_an_invalid_server_certificate(
    tmp_path: Path, keys: Path, begin: timedelta
) -> None:
    own = Path(shutil.copytree(keys / "server", tmp_path / "server"))
    authority = Authority(load_key(keys / "ca.key"), load_certificate(keys / "ca.pem"))
    identity = SERVER_IDENTITY
    now = datetime.now(UTC)
    key = load_key(own / "key.pem").public_key()
    (own / "cert.pem").write_bytes(
        to_pem(issue_certificate(authority, key, identity, now + begin, DAY))
    )

    found = reason(own, keys / "device-0")

    first = now + begin - timedelta(hours=1)
    last = now + begin + DAY
    dates = f"from {first:%Y-%m-%d %H:%M} to {last:%Y-%m-%d %H:%M} UTC"
    assert found is not None
    assert dates in found
    assert f"{now:%Y-%m-%d %H:}" in found


@pytest.mark.parametrize("name", ["device-0", "watcher"])
def test_rejects_a_server_with_the_key_of_a_device_or_watcher(keys: Path, name: str) -> None:
    found = reason(keys / name, keys / "device-0")

    assert "server certificate" in str(found)


def test_rejects_a_server_of_another_authority(keys: Path, tmp_path: Path) -> None:
    make_keys(tmp_path, 1)

    found = reason(tmp_path / "server", keys / "device-0")

    assert "different CA" in str(found)


def test_refuses_keys_that_do_not_belong_together(keys: Path, tmp_path: Path) -> None:
    own = Path(shutil.copytree(keys / "device-0", tmp_path / "own"))
    shutil.copy(keys / "device-1" / "key.pem", own)

    with raises("mismatch", "--keys"):
        reason(keys / "server", own)


@pytest.mark.parametrize("with_keys", [False, True])
def test_waits_if_no_server_is_there(keys: Path, with_keys: bool) -> None:
    own = read_keys(keys / "device-0") if with_keys else None

    assert explain_failure("127.0.0.1:1", own) == ConnectionFailure(
        Cause.ABSENT, "connection refused"
    )


@pytest.mark.parametrize("reads_first", [False, True])  # otherwise the kernel may send a reset
@pytest.mark.parametrize("with_keys", [False, True])
def test_waits_if_the_connection_is_closed_at_once(
    keys: Path, with_keys: bool, reads_first: bool
) -> None:
    own = read_keys(keys / "device-0") if with_keys else None
    with socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor(1) as threads:

        def hang_up() -> None:
            with listener.accept()[0] as connection:
                if reads_first:
                    connection.recv(2**16)

        hanging_up = threads.submit(hang_up)
        found = explain_failure(f"127.0.0.1:{listener.getsockname()[1]}", own)
        hanging_up.result()

    assert found == ConnectionFailure(Cause.ROUTE, "connection closed immediately")


def test_tells_of_a_host_that_does_not_answer(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(diagnosis, "_TIMEOUT_S", 0.01)

    with socket.create_server(("127.0.0.1", 0)) as silent:
        found = explain_failure(f"127.0.0.1:{silent.getsockname()[1]}", None)

    assert found == ConnectionFailure(Cause.ABSENT, "no answer")


@pytest.mark.parametrize(
    ("host", "resolved", "hint"),
    [
        ("server", "127.0.1.1", "a loopback address; if the server is on a different host"),
        ("server", "::1", "a loopback address"),
        ("127.0.1.1", "127.0.1.1", "a loopback address"),
        ("server", "192.0.2.7", "listens on 0.0.0.0:1"),
        ("server", "2001:db8::7", "listens on [::]:1"),
        ("localhost", "127.0.0.1", None),
    ],
)
def test_suspects_loopback_if_a_connection_is_refused(
    host: str, resolved: str, hint: str | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    resolve_names(monkeypatch, resolved)
    monkeypatch.setattr(socket, "create_connection", refusing(errno.ECONNREFUSED))

    failure = explain_failure(f"{host}:1", None)

    assert failure is not None
    assert failure.cause is Cause.ABSENT
    assert hint in failure.reason if hint else "(" not in failure.reason


def test_calls_a_malformed_name_unknown() -> None:
    assert explain_failure("a..b:1", None) == ConnectionFailure(Cause.NAME, "unknown host a..b")
