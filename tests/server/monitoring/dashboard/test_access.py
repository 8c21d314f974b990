"""The dashboard over TLS: who needs a token, and who does not."""

import ssl
from collections.abc import Iterator
from contextlib import closing
from http.client import HTTPSConnection
from pathlib import Path
from typing import cast

import pytest
from support.cluster import PATIENCE_S

from comlad_deploy.keys.authority import make_keys, revoke_keys
from comlad_server.monitoring.dashboard.access import Access, TlsKeys
from comlad_server.monitoring.dashboard.http_server import DashboardServer
from comlad_server.monitoring.dashboard.process import Dashboard, listening
from comlad_server.monitoring.dashboard.views import RunViews


@pytest.fixture
def keys(tmp_path: Path) -> Path:
    make_keys(tmp_path, 1)
    return tmp_path


@pytest.fixture
def port(keys: Path) -> Iterator[int]:
    """The port of a dashboard with the server's keys."""
    listener = listening("127.0.0.1:0")
    tls = TlsKeys(keys / "server")
    with DashboardServer("text", cast(RunViews, None), Access("secret", "c"), tls).serving(
        listener
    ):
        yield listener.getsockname()[1]


def status_for(port: int, keys: Path, holder: str | None, path: str = "/") -> int:
    """The status of a request with somebody's certificate, or without one."""
    context = ssl.create_default_context(cafile=keys / "ca.pem")
    context.check_hostname = False
    if holder is not None:
        context.load_cert_chain(keys / holder / "cert.pem", keys / holder / "key.pem")
    connection = HTTPSConnection("127.0.0.1", port, timeout=PATIENCE_S, context=context)
    with closing(connection):
        connection.request("GET", path)
        response = connection.getresponse()
        response.read()
        return response.status


def test_watchers_need_no_token(port: int, keys: Path) -> None:
    assert status_for(port, keys, "watcher") == 200


@pytest.mark.parametrize("holder", ["device-0", None])
def test_others_need_one(port: int, keys: Path, holder: str | None) -> None:
    assert status_for(port, keys, holder) == 403
    assert status_for(port, keys, holder, "/?token=secret") == 303


def test_only_the_health_check_is_open_to_others(port: int, keys: Path) -> None:
    for path in ("/runs", "/runs/0", "/events?run=0", "/health/", "/runs/health", "/?token="):
        assert status_for(port, keys, None, path) == 403, path
    assert status_for(port, keys, None, "/health") == 200


@pytest.mark.parametrize("guess", ["", "secre", "secrets", "ecret", "SECRET"])
def test_a_similar_token_is_refused(guess: str) -> None:
    access = Access("secret", "c")

    assert access.new_cookie(guess, is_encrypted=True) is None
    assert access.refusal({"Cookie": f"c={guess}", "Host": "localhost"}, is_watcher=False)


def test_the_cookie_is_hidden_from_scripts_and_from_plain_http() -> None:
    cookie = Access("secret", "c").new_cookie("secret", is_encrypted=True)

    assert cookie == "c=secret; Path=/; HttpOnly; SameSite=Lax; Secure"


def test_a_watcher_has_exactly_one_valid_uri(keys: Path) -> None:
    tls = TlsKeys(keys / "server")
    watcher = ("URI", "urn:comlad:watcher")

    def is_watcher(*names: tuple[str, str]) -> bool:
        return tls.is_watcher({"serialNumber": "01", "subjectAltName": names})

    assert is_watcher(watcher)
    assert not is_watcher(watcher, ("URI", "urn:comlad:devices:0"))
    assert not is_watcher(("DNS", "urn:comlad:watcher"))
    assert not is_watcher(("URI", "urn:comlad:operator"))


def test_revoked_watchers_need_one_at_once(port: int, keys: Path) -> None:
    before = status_for(port, keys, "watcher")
    revoke_keys(keys, "watcher")

    assert (before, status_for(port, keys, "watcher")) == (200, 403)


@pytest.mark.parametrize("is_deleted", [False, True], ids=["older", "deleted"])
def test_a_revocation_outlasts_its_list(port: int, keys: Path, is_deleted: bool) -> None:
    file = keys / "server" / "crl.pem"
    older = file.read_bytes()
    revoke_keys(keys, "watcher")
    status_for(port, keys, "watcher")  # loads the new list

    file.unlink()
    if not is_deleted:
        file.write_bytes(older)

    assert status_for(port, keys, "watcher") == 403


def test_strangers_are_refused_in_the_handshake(port: int, keys: Path, tmp_path: Path) -> None:
    make_keys(other := tmp_path / "other", 1)
    (other / "ca.pem").write_bytes((keys / "ca.pem").read_bytes())

    with pytest.raises((ssl.SSLError, ConnectionError)):
        status_for(port, other, "watcher")
    assert status_for(port, keys, "watcher") == 200


@pytest.mark.parametrize(
    ("address", "options", "start"),
    [
        ("127.0.0.1:0", {}, "http://127.0.0.1:"),
        ("localhost:0", {"keys": True}, "http://localhost:"),
        ("0.0.0.0:0", {"is_public": True, "keys": True}, "http://localhost:"),
        ("0.0.0.0:0", {"keys": True}, "https://"),
        ("0.0.0.0:0", {}, "http://"),
    ],
)
def test_the_url_has_a_token_unless_the_address_is_loopback_or_public(
    keys: Path, address: str, options: dict[str, bool], start: str
) -> None:
    own = keys / "server" if options.pop("keys", False) else None

    dashboard = Dashboard(address, own, is_public=options.get("is_public", False))
    dashboard.end()

    assert dashboard.url.startswith(start)
    assert ("?token=" in dashboard.url) == (start.endswith("//"))
