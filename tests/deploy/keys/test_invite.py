"""`comlad keys --invite`."""

import json
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
from support.expected_errors import raises
from support.systems import has_mode

from comlad.system.invitations import read_invitation
from comlad.system.tls import SERVER_IDENTITY, read_keys
from comlad_deploy.keys.command import manage_keys
from comlad_deploy.keys.invitations import invite
from comlad_server.network.security.key_files import check_keys

SERVER = "server.example.org:5757"


def keys(directory: Path, **options: Any) -> Any:
    return json.loads(manage_keys(directory, as_json=True, **options))


def days_until(date: str) -> int:
    return round((datetime.fromisoformat(date) - datetime.now(UTC)) / timedelta(days=1))


def test_one_command_prepares_the_server_and_writes_a_secret_file(tmp_path: Path) -> None:
    output = manage_keys(tmp_path, as_json=False, invite="0-6", server=SERVER)

    file = tmp_path / "devices-0-6.invitation"
    assert f"{file}. It is a SECRET" in output
    assert "SECRET" in file.read_text().splitlines()[0]
    assert has_mode(file, 0o600)
    server_keys = read_keys(tmp_path, SERVER_IDENTITY)
    check_keys(server_keys, SERVER_IDENTITY)
    assert (server_keys.directory / "crl.pem").exists()
    assert read_invitation(file).ca == server_keys.ca


@pytest.mark.parametrize(
    ("days", "to_accept", "guest", "server"),
    [(None, 7, 365, 365), (2, 2, 2, 365), (800, 7, 800, 800)],
)
def test_lists_both_dates_and_lets_the_server_outlast_the_guest(
    tmp_path: Path, days: int | None, to_accept: int, guest: int, server: int
) -> None:
    keys(tmp_path, invite="3", server=SERVER, days=days)

    listed = {each["name"]: each for each in keys(tmp_path, list=True)["certificates"]}

    assert days_until(listed["urn:comlad:devices:3"]["accept_by"]) == to_accept
    assert days_until(listed["urn:comlad:devices:3"]["until"]) == guest
    assert days_until(listed["urn:comlad:server"]["until"]) == server
    assert "device 3: invitation" in manage_keys(tmp_path, as_json=False, list=True)


def test_invites_a_device_again_only_by_revoking_its_invitation(tmp_path: Path) -> None:
    keys(tmp_path, invite="0-6", server=SERVER)
    server_keys = read_keys(tmp_path, SERVER_IDENTITY)

    with raises("exists", "--invite"):
        keys(tmp_path, invite="6-7", server=SERVER)
    replaced = keys(tmp_path, invite="6-7", server=SERVER, replace=True)

    assert [each["name"] for each in replaced["revoked"]] == ["urn:comlad:devices:0-6"]
    assert replaced["invitation"] == str(tmp_path / "devices-6-7.invitation")
    assert read_keys(tmp_path, SERVER_IDENTITY) == server_keys


def test_an_invitation_reports_only_its_own_revocations(tmp_path: Path) -> None:
    keys(tmp_path, invite="0", server=SERVER)
    keys(tmp_path, revoke="0")

    unrelated = manage_keys(tmp_path, as_json=False, invite="1", server=SERVER)
    replacing = keys(tmp_path, invite="1", server=SERVER, replace=True)

    assert "revoked" not in unrelated
    assert "crl.pem" not in unrelated
    assert [each["name"] for each in replacing["revoked"]] == ["urn:comlad:devices:1"]
    assert len(keys(tmp_path, list=True)["revoked"]) == 2


def test_lists_an_invitation_with_its_deadline_of_seven_days(tmp_path: Path) -> None:
    issued = datetime.now(UTC) - timedelta(days=8)
    invite(tmp_path, "3", SERVER, now=issued)

    listing = manage_keys(tmp_path, as_json=False, list=True)

    deadline = f"{issued + timedelta(days=7):%Y-%m-%d %H:%M} UTC"
    assert f"if accepted before {deadline} (accepted by: no record here)" in listing


def test_renews_only_the_keys_of_the_server_and_the_watcher(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    keys(tmp_path, invite="0-1", server=SERVER)
    before = read_keys(tmp_path, SERVER_IDENTITY)

    renewed = keys(tmp_path, renew=True, days=30)

    assert [each["name"] for each in renewed["keys"]] == ["urn:comlad:server", "urn:comlad:watcher"]
    assert [days_until(each["until"]) for each in renewed["keys"]] == [30, 30]
    after = read_keys(tmp_path, SERVER_IDENTITY)
    assert after.key != before.key
    assert after.ca == before.ca
    assert not renewed["revoked"]
    assert not caplog.records
    assert keys(tmp_path, invite="2", server=SERVER)["invitation"]


def test_renewing_does_not_create_a_ca_in_a_mistyped_directory(tmp_path: Path) -> None:
    with raises("unreadable"):
        keys(tmp_path / "mistyped", renew=True)

    assert not list(tmp_path.iterdir())


def test_creates_no_key_for_a_server_that_has_its_own(tmp_path: Path) -> None:
    keys(tmp_path / "ca", init=True)
    keys(tmp_path / "server", request=True)
    keys(tmp_path / "ca", sign=tmp_path / "server/request.csr", **{"for": "server"})

    keys(tmp_path / "ca", invite="0", server=SERVER)
    keys(tmp_path / "ca", renew=True)

    assert not (tmp_path / "ca/server").exists()


@pytest.mark.parametrize("server", [None, "host", "0.0.0.0:5757", "[::]:5757", "host:0"])
def test_refuses_an_address_that_no_guest_can_use(tmp_path: Path, server: str | None) -> None:
    with raises("missing" if server is None else "invalid-value", "--server"):
        keys(tmp_path, invite="0", server=server)

    assert not list(tmp_path.iterdir())
