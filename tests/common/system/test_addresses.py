import errno
import socket

import pytest
from support.refusals import refusing
from support.system_hosts import resolve_names

from comlad.system.addresses import advertised_host, loopback_problem


@pytest.mark.parametrize(
    ("host", "resolved", "wildcard"),
    [
        ("lab", ["127.0.1.1"], "0.0.0.0"),
        ("lab.example.org", ["127.0.0.1", "::1"], "0.0.0.0"),
        ("lab", ["::1"], "[::]"),
        ("lab", ["::ffff:127.0.1.1"], "0.0.0.0"),
        ("lab", ["127.0.0.2", "fe80::1%eth0"], "0.0.0.0"),
        ("localhost-7", ["127.0.1.1"], "0.0.0.0"),
        ("127.0.1.1", ["127.0.1.1"], "0.0.0.0"),
    ],
)
def test_explains_accidental_loopback(
    host: str, resolved: list[str], wildcard: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    resolve_names(monkeypatch, *resolved)

    problem = str(loopback_problem("--listen", f"{host}:5757"))

    assert problem.startswith(f"other hosts cannot connect to {host}:5757")
    assert problem.endswith(f"pass --listen {wildcard}:5757")


@pytest.mark.parametrize(
    ("host", "resolved"),
    [
        ("localhost", ["127.0.0.1", "::1"]),
        ("LOCALHOST.", ["127.0.0.1"]),
        ("localhost.localdomain", ["127.0.0.1"]),
        ("run.localhost", ["::1"]),
        ("ip6-localhost", ["::1"]),
        ("127.0.0.1", ["127.0.0.1"]),
        ("127.0.0.2", ["127.0.0.2"]),
        ("[::1]", ["::1"]),
        ("0.0.0.0", ["0.0.0.0"]),
        ("[::]", ["::"]),
        ("lab", ["192.0.2.7"]),
        ("lab", ["127.0.1.1", "192.0.2.7"]),
        ("unknown", []),
    ],
)
def test_accepts_deliberate_loopback_and_outside_addresses(
    host: str, resolved: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    resolve_names(monkeypatch, *resolved)

    assert loopback_problem("--listen", f"{host}:5757") is None


def test_advertises_a_hostname_with_an_outside_address(monkeypatch: pytest.MonkeyPatch) -> None:
    resolve_names(monkeypatch, "192.0.2.7")

    assert advertised_host(socket.AF_INET) == socket.gethostname()


def test_advertises_the_hostname_if_there_is_no_route(monkeypatch: pytest.MonkeyPatch) -> None:
    resolve_names(monkeypatch, "127.0.1.1")
    monkeypatch.setattr(socket.socket, "connect", refusing(errno.ENETUNREACH))

    assert advertised_host(socket.AF_INET) == socket.gethostname()
