"""`comlad keys --revoke`."""

import json
import subprocess
from pathlib import Path

import pytest
from support.disk import Disk
from support.expected_errors import raises
from support.systems import needs_posix

from comlad.errors import ErrorCode
from comlad_cli.main import main
from comlad_deploy.keys.authority import list_revoked_keys, make_keys, revoke_keys
from comlad_deploy.keys.certificates import load_certificate
from comlad_server.network.security.admission import Peers
from comlad_server.network.security.key_files import read_revocation_list
from comlad_server.records.findings import Finding


def serial_number(directory: Path) -> int:
    return load_certificate(directory / "cert.pem").serial_number


def listed(directory: Path) -> set[int]:
    """The serial numbers in the list among the server's keys."""
    ca = (directory / "ca.pem").read_bytes()
    return set(read_revocation_list(directory / "server" / "crl.pem", ca).dates_by_serial)


def revoked_names(directory: Path) -> list[str]:
    return [str(key.identity) for key in list_revoked_keys(directory)]


def test_a_new_directory_has_an_empty_list(tmp_path: Path) -> None:
    make_keys(tmp_path, 1)

    assert listed(tmp_path) == set()


def test_revokes_devices_and_the_watcher(tmp_path: Path) -> None:
    make_keys(tmp_path, 5)

    revoke_keys(tmp_path, "1-2,4,watcher")

    names = ("device-1", "device-2", "device-4", "watcher")
    assert listed(tmp_path) == {serial_number(tmp_path / name) for name in names}
    assert (tmp_path / "crl.pem").read_bytes() == (tmp_path / "server" / "crl.pem").read_bytes()


def test_revokes_every_key_that_names_a_device(tmp_path: Path) -> None:
    make_keys(tmp_path, 4)
    make_keys(tmp_path, 4, ["0-2"])

    revoke_keys(tmp_path, "1")

    assert sorted(revoked_names(tmp_path)) == ["device 1", "devices 0-2"]


def test_revokes_replaced_keys_too(tmp_path: Path) -> None:
    make_keys(tmp_path, 2)
    stolen = serial_number(tmp_path / "device-0")
    make_keys(tmp_path, 2, renew=True)

    revoke_keys(tmp_path, "0")

    assert listed(tmp_path) == {stolen, serial_number(tmp_path / "device-0")}


@needs_posix("uses a symbolic link")
def test_fails_if_it_cannot_tell_whether_a_device_has_a_newer_key(tmp_path: Path) -> None:
    make_keys(tmp_path, 2)
    make_keys(tmp_path, 2, renew=True)
    certificate = tmp_path / "device-1/cert.pem"
    certificate.unlink()
    certificate.symlink_to(certificate)  # unlike a lack of permission, this also stops root

    with pytest.raises(SystemExit, match="2"):
        main(["keys", str(tmp_path), "--revoke", "1"])


def test_a_revoked_member_gets_a_new_key(tmp_path: Path) -> None:
    make_keys(tmp_path, 2)
    old = serial_number(tmp_path / "device-0")
    revoke_keys(tmp_path, "0")

    keys = make_keys(tmp_path, 2)

    assert [key.directory.name for key in keys if key.new] == ["device-0"]
    assert listed(tmp_path) == {old}
    assert old != serial_number(tmp_path / "device-0")
    assert revoked_names(tmp_path) == ["device 0"]


def test_a_key_keeps_the_date_when_it_was_revoked(tmp_path: Path) -> None:
    make_keys(tmp_path, 2)
    revoke_keys(tmp_path, "0")
    before = (tmp_path / "crl.pem").read_bytes()

    revoke_keys(tmp_path, "0")

    assert (tmp_path / "crl.pem").read_bytes() == before


def test_openssl_accepts_the_list(tmp_path: Path) -> None:
    make_keys(tmp_path, 2)
    revoke_keys(tmp_path, "0")
    trusted = tmp_path / "trusted.pem"
    trusted.write_bytes((tmp_path / "ca.pem").read_bytes() + (tmp_path / "crl.pem").read_bytes())

    done = [
        subprocess.run(
            ["openssl", "verify", "-crl_check", "-CAfile", trusted, tmp_path / name / "cert.pem"],
            capture_output=True,
            text=True,
            check=False,
        )
        for name in ("device-0", "device-1")
    ]

    assert "certificate revoked" in done[0].stderr
    assert done[1].returncode == 0, done[1].stderr


@pytest.mark.parametrize(
    ("members", "code"),
    [
        ("0,7", "missing"),
        ("x", "invalid-value"),
        ("", "invalid-value"),
        ("server", "invalid-value"),
    ],
)
def test_refuses_members_without_a_key(tmp_path: Path, members: str, code: ErrorCode) -> None:
    make_keys(tmp_path, 1)

    with raises(code, "--revoke"):
        revoke_keys(tmp_path, members)

    assert listed(tmp_path) == set()


def test_prints_what_is_revoked(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    make_keys(tmp_path, 4, ["0-2"])

    main(["keys", str(tmp_path), "--revoke", "1,3"])

    shown = capsys.readouterr().out
    assert "the key of devices 0-2\n" in shown
    assert "the key of device 3\n" in shown
    assert f"Copy {tmp_path / 'crl.pem'} to the server" in shown


def test_replaces_revoked_keys_in_the_same_call(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    make_keys(tmp_path, 2)

    main(["keys", str(tmp_path), "--revoke", "1", "--devices", "2", "--json"])

    printed = json.loads(capsys.readouterr().out)
    assert [key["name"] for key in printed["keys"] if key["new"]] == ["urn:comlad:devices:1"]
    assert [key["name"] for key in printed["revoked"]] == ["urn:comlad:devices:1"]


def test_needs_a_number_of_devices_or_members_to_revoke(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit) as caught:
        main(["keys", str(tmp_path / "keys")])

    assert caught.value.code == 2
    assert "--devices" in capsys.readouterr().err


def test_revocations_survive_a_power_failure(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    make_keys(tmp_path, 1)
    disk = Disk(tmp_path, monkeypatch)

    revoke_keys(tmp_path, "watcher")
    assert disk.durable() == {"crl.pem", "server/crl.pem"}

    Peers(tmp_path).revoke_caught(0xA1, Finding(0, round=1, kind="wrong", reason="it differs"))
    assert "server/caught/a1.txt" in disk.durable()


def test_a_certificate_is_on_disk_before_it_is_replaced(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise a later revocation could miss the earlier key, which is still valid."""
    make_keys(tmp_path, 1)
    disk = Disk(tmp_path, monkeypatch)

    make_keys(tmp_path, 1, renew=True)

    assert "replaced.pem" in disk.durable_before["watcher/cert.pem"]
