"""Revoke keys: `crl.pem`, which the server reads.

A key that was replaced is valid until it expires. `replaced.pem` has the certificates of such keys,
so that they are revoked together with the current ones.
"""

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path

from cryptography import x509

from comlad.config import SERVER, WATCHER, Identity, key_directories, parse_ids
from comlad.errors import ConfigError
from comlad_deploy.files import write_bytes
from comlad_deploy.keys._x509 import (
    Authority,
    identity_of,
    issue_revocation_list,
    load_certificate,
    to_pem,
)
from comlad_server.certificates import RevocationList, read_caught_keys, read_revocation_list

_FILE = "crl.pem"


@dataclass(frozen=True, slots=True)
class RevokedKey:
    """A key that the server refuses although its certificate has not expired."""

    identity: Identity
    since: datetime
    expires: datetime


def revoke(directory: Path, authority: Authority, members: str, now: datetime) -> None:
    """Revoke all keys of some members.

    Args:
        members: Device ids or "watcher", such as "3,5-7,watcher".

    Raises:
        ConfigError: A member has no key.
    """
    wanted, found = _parse_members(members), []
    without_key = set(wanted)
    for certificate in _issued(directory):
        identity = identity_of(certificate)
        if own := {member for member in wanted if identity.covers(member)}:
            found.append(certificate.serial_number)
            without_key -= own
    if without_key:
        names = ", ".join(sorted(map(str, without_key))[:10])
        raise ConfigError(f"--revoke {members}: {directory} has no key of {names}")
    current = load_revocations(directory, authority, now)
    dates = dict.fromkeys(found, now) | dict(current.dates)
    if len(dates) > len(current.dates):
        _write(directory, authority, RevocationList(current.number + 1, dates), now)


def load_revocations(directory: Path, authority: Authority, now: datetime) -> RevocationList:
    """Read the list; creates it if there is none, and adds keys that audits have revoked."""
    if not (file := directory / _FILE).exists():
        _write(directory, authority, RevocationList(), now)
    current = read_revocation_list(file, to_pem(authority.certificate))
    dates = dict.fromkeys(read_caught_keys(directory / SERVER.directory), now) | dict(current.dates)
    if len(dates) > len(current.dates):
        current = RevocationList(current.number + 1, dates)
        _write(directory, authority, current, now)
    return current


def copy_to_server(directory: Path) -> None:
    """Copy the list to the server's keys."""
    server = directory / SERVER.directory
    if server.exists():
        write_bytes(server / _FILE, (directory / _FILE).read_bytes(), 0o644)


def _write(
    directory: Path, authority: Authority, revocations: RevocationList, now: datetime
) -> None:
    data = to_pem(issue_revocation_list(authority, revocations, now))
    write_bytes(directory / _FILE, data, 0o644)
    copy_to_server(directory)


def _parse_members(members: str) -> set[Identity]:
    names = [name.strip() for name in members.split(",")]
    if SERVER.role in names:
        raise ConfigError(
            "--revoke server: must be devices or the watcher, since devices read no such list; "
            "create all keys anew in another directory"
        )
    if names == [WATCHER.role]:
        return {WATCHER}
    ids = parse_ids("--revoke", ",".join(name for name in names if name != WATCHER.role))
    devices = {Identity.of_devices([device]) for device in ids}
    return devices | {WATCHER} if WATCHER.role in names else devices


def revoked_keys(directory: Path, revocations: RevocationList, now: datetime) -> list[RevokedKey]:
    """The revoked keys that have not expired, by date."""
    dates = revocations.dates
    keys = {
        each.serial_number: RevokedKey(
            identity_of(each), dates[each.serial_number], each.not_valid_after_utc
        )
        for each in _issued(directory)
        if each.serial_number in dates and each.not_valid_after_utc > now
    }
    return sorted(keys.values(), key=lambda key: key.since)


def save_replaced(directory: Path, file: Path) -> None:
    """Save the certificate in a file that is about to be replaced; an invalid one is dropped."""
    with suppress(ConfigError):
        data = to_pem(load_certificate(file))
        with (directory / "replaced.pem").open("ab") as replaced:
            replaced.write(data)


def _issued(directory: Path) -> Iterator[x509.Certificate]:
    """The current and replaced certificates of all members."""
    for name in sorted(key_directories(directory)):
        if (file := directory / name / "cert.pem").exists():
            yield load_certificate(file)
    if (replaced := directory / "replaced.pem").exists():
        try:
            yield from x509.load_pem_x509_certificates(replaced.read_bytes())
        except ValueError as error:
            raise ConfigError(f"{replaced} must be a list of certificates ({error})") from error
