import json
import os
import stat
from collections.abc import Callable, Sequence
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.x509.oid import ExtendedKeyUsageOID
from support.expected_errors import raises
from support.systems import native, needs_posix

from comlad.errors import ConfigError, ErrorCode
from comlad.system.tls import SERVER_IDENTITY, WATCHER_IDENTITY, PeerIdentity, read_keys
from comlad_cli.main import main
from comlad_deploy.keys.authority import make_keys
from comlad_deploy.keys.certificates import load_certificate, load_key
from comlad_server.network.security.key_files import check_keys

NOW = datetime(2026, 3, 1, 12, tzinfo=UTC)
HOUR = timedelta(hours=1)
DAY = timedelta(days=1)


def names_in(directory: Path) -> list[str]:
    return sorted(entry.name for entry in directory.iterdir())


def file_contents(directory: Path) -> dict[str, bytes]:
    return {
        path.relative_to(directory).as_posix(): path.read_bytes()
        for path in directory.rglob("*")
        if path.is_file()
    }


def test_creates_a_directory_for_each_member(tmp_path: Path) -> None:
    keys = make_keys(tmp_path / "keys", 3)

    directories = ["server", "device-0", "device-1", "device-2", "watcher"]
    assert [key.directory.name for key in keys] == directories
    assert names_in(tmp_path / "keys") == sorted(["ca.key", "ca.pem", "crl.pem", *directories])
    for key in keys:
        own = ["crl.pem"] if key.identity == SERVER_IDENTITY else []
        assert names_in(key.directory) == sorted(["ca.pem", "cert.pem", "key.pem", *own])
        check_keys(read_keys(key.directory), key.identity)


def test_creates_one_key_for_a_host_with_several_devices(tmp_path: Path) -> None:
    keys = make_keys(tmp_path, 8, ["4-6", "0-2,7"])

    assert [key.identity for key in keys] == [
        SERVER_IDENTITY,
        PeerIdentity.of_devices([0, 1, 2, 7]),
        PeerIdentity.of_devices([3]),
        PeerIdentity.of_devices([4, 5, 6]),
        WATCHER_IDENTITY,
    ]


@needs_posix("permission bits")
def test_makes_private_keys_readable_by_the_owner_only(tmp_path: Path) -> None:
    mask = os.umask(0)
    try:
        make_keys(tmp_path / "keys", 1)
    finally:
        os.umask(mask)

    modes = {
        path.relative_to(tmp_path).as_posix(): stat.S_IMODE(path.stat().st_mode)
        for path in tmp_path.rglob("*")
    }
    assert {modes[name] for name in modes if name.endswith(("key.pem", "ca.key"))} == {0o600}
    assert {modes[name] for name in modes if name.endswith(("ca.pem", "cert.pem"))} == {0o644}
    assert {modes[f"keys{name}"] for name in ("", "/server", "/device-0", "/watcher")} == {0o700}


@pytest.mark.parametrize(
    ("name", "uri", "purpose"),
    [
        ("server", "urn:comlad:server", ExtendedKeyUsageOID.SERVER_AUTH),
        ("device-0", "urn:comlad:devices:0", ExtendedKeyUsageOID.CLIENT_AUTH),
        ("watcher", "urn:comlad:watcher", ExtendedKeyUsageOID.CLIENT_AUTH),
    ],
)
def test_writes_identity_and_purpose_into_the_certificate(
    tmp_path: Path, name: str, uri: str, purpose: x509.ObjectIdentifier
) -> None:
    make_keys(tmp_path, 1)

    found = load_certificate(tmp_path / name / "cert.pem").extensions
    names = found.get_extension_for_class(x509.SubjectAlternativeName).value
    dns = ["comlad-server"] if name == "server" else []
    assert names.get_values_for_type(x509.UniformResourceIdentifier) == [uri]
    assert names.get_values_for_type(x509.DNSName) == dns
    assert list(found.get_extension_for_class(x509.ExtendedKeyUsage).value) == [purpose]
    assert not found.get_extension_for_class(x509.BasicConstraints).value.ca


def test_sets_the_validity_of_certificates(tmp_path: Path) -> None:
    make_keys(tmp_path, 1, days=30, now=NOW)

    authority = load_certificate(tmp_path / "ca.pem")
    certificate = load_certificate(tmp_path / "device-0" / "cert.pem")
    assert certificate.not_valid_before_utc == authority.not_valid_before_utc == NOW - HOUR
    assert certificate.not_valid_after_utc == NOW + 30 * DAY
    assert authority.not_valid_after_utc == NOW + 5 * 365 * DAY


def test_creates_missing_keys_and_keeps_existing_ones(tmp_path: Path) -> None:
    make_keys(tmp_path, 2, now=NOW)
    before = file_contents(tmp_path)

    keys = make_keys(tmp_path, 3, now=NOW + DAY)

    after = file_contents(tmp_path)
    assert [key.directory.name for key in keys if key.new] == ["device-2"]
    assert {name: after[name] for name in before} == before
    assert set(after) - set(before) == {f"device-2/{name}.pem" for name in ("ca", "cert", "key")}


def test_renews_all_keys_except_the_authoritys(tmp_path: Path) -> None:
    make_keys(tmp_path, 2, now=NOW)
    before = file_contents(tmp_path)

    keys = make_keys(tmp_path, 2, renew=True, now=NOW + DAY)

    after = file_contents(tmp_path)
    assert all(key.new for key in keys)
    assert set(after) == set(before) | {"replaced.pem"}
    for name in before:
        kept = name.endswith(("ca.pem", "ca.key", "crl.pem"))
        assert (after[name] == before[name]) == kept, name


def test_renews_the_authoritys_certificate_if_a_new_key_would_outlive_it(tmp_path: Path) -> None:
    make_keys(tmp_path, 2, now=NOW)
    late = NOW + 5 * 365 * DAY - 100 * DAY
    before = file_contents(tmp_path)

    make_keys(tmp_path, 3, now=late)

    after = file_contents(tmp_path)
    assert after["ca.key"] == before["ca.key"]
    assert after["device-0/key.pem"] == before["device-0/key.pem"]
    authority = load_certificate(tmp_path / "ca.pem")
    assert authority.not_valid_after_utc == late + 5 * 365 * DAY
    for name in ("server", "device-0", "device-2", "watcher"):
        assert after[f"{name}/ca.pem"] == after["ca.pem"]
        # Certificates signed under the old one are valid under the new one.
        load_certificate(tmp_path / name / "cert.pem").verify_directly_issued_by(authority)


def delete(name: str) -> Callable[[Path], None]:
    return lambda keys: (keys / name).unlink()


def replace(names: Sequence[str], directory: str) -> Callable[[Path], None]:
    """Overwrite files with those of another directory."""

    def damage(keys: Path) -> None:
        for name in names:
            source = keys / directory / ("key.pem" if name.endswith("key") else Path(name).name)
            (keys / name).write_bytes(source.read_bytes())

    return damage


# How to damage the directory, the file that the error must name, and its code (None: any).
DAMAGE: dict[str, tuple[Callable[[Path], None], str, ErrorCode | None]] = {
    "no ca.key": (delete("ca.key"), "ca.key", "unreadable"),
    "no ca.pem": (delete("ca.pem"), "ca.pem", "unreadable"),
    "wrong ca.key": (replace(["ca.key"], "server"), "ca.key", "mismatch"),
    "no key": (delete("server/key.pem"), "server/key.pem", "unreadable"),
    "no certificate": (delete("server/cert.pem"), "server/cert.pem", "unreadable"),
    "wrong key": (replace(["server/key.pem"], "device-0"), "server/key.pem", None),
    "wrong key and certificate": (
        replace(["server/key.pem", "server/cert.pem"], "device-0"),
        "urn:comlad:devices:0",
        None,
    ),
}


@pytest.mark.parametrize("kind", DAMAGE)
def test_refuses_files_that_do_not_match(tmp_path: Path, kind: str) -> None:
    damage, name, code = DAMAGE[kind]
    make_keys(tmp_path, 1)
    damage(tmp_path)
    before = file_contents(tmp_path)

    with pytest.raises(ConfigError) as caught:
        make_keys(tmp_path, 1)

    assert native(name) in str(caught.value)
    assert code in (None, caught.value.code)
    assert file_contents(tmp_path) == before


def test_renews_a_key_whose_file_is_missing(tmp_path: Path) -> None:
    make_keys(tmp_path, 1)
    (tmp_path / "server" / "key.pem").unlink()

    make_keys(tmp_path, 1, renew=True)

    check_keys(read_keys(tmp_path / "server"), SERVER_IDENTITY)


@pytest.mark.parametrize("name", ["thesis.tex", "device-0/key.pem"])
def test_refuses_a_directory_with_other_files(tmp_path: Path, name: str) -> None:
    (tmp_path / name).parent.mkdir(exist_ok=True)
    (tmp_path / name).write_text("mine")

    with raises("exists"):
        make_keys(tmp_path, 1)

    assert set(file_contents(tmp_path)) == {name}


def test_accepts_empty_key_directories(tmp_path: Path) -> None:
    (tmp_path / "device-0").mkdir()

    make_keys(tmp_path, 1)

    check_keys(read_keys(tmp_path / "device-0"), PeerIdentity.of_devices([0]))


@pytest.mark.parametrize(
    ("options", "complaint"),
    [
        (["--devices", "0"], "--devices"),
        (["--devices", "2", "--days", "0"], "--days"),
        (["--devices", "2", "--days", "1826"], "1825"),  # the CA is valid for 5 × 365 days
        (["--devices", "2", "--group", "1-2"], "1-2"),
        (["--devices", "4", "--group", "0-1", "--group", "1-2"], "1-2"),
        (["--devices", "4", "--group", "x"], "--group"),
    ],
)
def test_refuses_invalid_options_in_one_line(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], options: list[str], complaint: str
) -> None:
    with pytest.raises(SystemExit) as caught:
        main(["keys", str(tmp_path / "keys"), *options])

    (line,) = capsys.readouterr().err.splitlines()
    assert caught.value.code == 2
    assert complaint in line
    assert not (tmp_path / "keys").exists()


def test_prints_expiry_dates_and_what_to_copy(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    main(["keys", str(tmp_path), "--devices", "2"])

    shown = capsys.readouterr().out
    until = load_certificate(tmp_path / "server" / "cert.pem").not_valid_after_utc
    assert f"{tmp_path / 'device-1'}  new, valid until {until:%Y-%m-%d}" in shown
    assert f"Keep {tmp_path / 'ca.key'} secret" in shown


def test_prints_which_keys_have_expired(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    make_keys(tmp_path, 1, days=1, now=NOW - 1000 * DAY)

    main(["keys", str(tmp_path), "--devices", "1"])

    # The key expired 999 days before NOW.
    assert f"{tmp_path / 'server'}    kept, expired on 2023-06-06" in capsys.readouterr().out


def test_prints_json(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    make_keys(tmp_path, 1)

    main(["keys", str(tmp_path), "--devices", "2", "--json"])

    printed = json.loads(capsys.readouterr().out)
    assert printed["ca"] == str(tmp_path / "ca.pem")
    assert [(key["name"], key["new"]) for key in printed["keys"]] == [
        ("urn:comlad:server", False),
        ("urn:comlad:devices:0", False),
        ("urn:comlad:devices:1", True),
        ("urn:comlad:watcher", False),
    ]


def test_creates_a_different_key_for_each_member(tmp_path: Path) -> None:
    make_keys(tmp_path, 3)

    numbers = {
        load_key(tmp_path / name / "key.pem").public_key().public_numbers()
        for name in ("server", "device-0", "device-1", "device-2", "watcher")
    }
    assert len(numbers) == 5
