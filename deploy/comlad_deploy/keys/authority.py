"""Maintain the directory of a certificate authority (CA): issue keys, and revoke them.

A *member* of a cluster is the server, a device, a group of devices on one host, or the watcher.

If the CA certificate would expire before a new certificate, it is renewed with the same private
key. A replaced key stays valid until it expires. `replaced.pem` keeps the certificates of such
keys, so that revoking a member also revokes its earlier keys.
"""

import logging
from collections.abc import Collection, Container, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import NamedTuple

from cryptography import x509

from comlad.config.arguments import parse_ids
from comlad.config.checks import require, unreadable_file_error
from comlad.errors import ConfigError, Notice, log_notice
from comlad.system.certificates import identity_of
from comlad.system.files import exists, write_key_file
from comlad.system.tls import (
    SERVER_IDENTITY,
    WATCHER_IDENTITY,
    PeerIdentity,
    key_directories,
    read_keys,
)
from comlad_deploy.keys import certificates
from comlad_deploy.keys.certificates import load_authority, load_certificate, to_pem
from comlad_server.network.security import key_files

logger = logging.getLogger(__name__)

_AUTHORITY_DAYS = 5 * 365
_MAX_DEVICES = 10**5


class IssuedKey(NamedTuple):
    """A member's key and certificate, as `make_keys` created or found them."""

    identity: PeerIdentity
    directory: Path  # to be copied to one host
    expires: datetime
    new: bool  # False if the key already existed


class RevokedKey(NamedTuple):
    """A revoked key, with the dates of its revocation and of its certificate's expiry."""

    identity: PeerIdentity
    since: datetime
    expires: datetime


def make_keys(
    directory: Path,
    devices: int,
    groups: Sequence[str] = (),
    *,
    days: int = 365,
    renew: bool = False,
    now: datetime | None = None,
) -> list[IssuedKey]:
    """Create any missing keys, and return the keys of the server, the devices and the watcher.

    Args:
        directory: The CA's directory. Each member gets a subdirectory.
        devices: The number of devices.
        groups: Ranges of device IDs, such as "0-3", that share a host and a key.
        days: The validity period of new certificates.
        renew: Whether to also replace existing keys and certificates, except the CA's.
        now: The start of the validity period (default: the current time).
    """
    identities = _identities(devices, groups)
    now = now or datetime.now(UTC)
    return _make_member_keys(directory, identities, days=days, renew=renew, now=now)


def make_operator_keys(directory: Path, days: int = 365, *, renew: bool = False) -> list[IssuedKey]:
    """Create the keys of the server and the watcher; see `make_keys` for the arguments.

    Raises:
        ConfigError: The directory has no CA, or `days` is out of range.
    """
    load_authority(directory)
    identities = [SERVER_IDENTITY, WATCHER_IDENTITY]
    return _make_member_keys(directory, identities, days=days, renew=renew, now=datetime.now(UTC))


def _make_member_keys(
    directory: Path, identities: Iterable[PeerIdentity], *, days: int, renew: bool, now: datetime
) -> list[IssuedKey]:
    """Create the members' keys, except for those that have a signed key of their own.

    Warns:
        key-already-signed: `comlad keys` skipped a participant that already has an invitation or a
            signed key of its own.
            Fix: No action is needed. To renew such a key, use --invite or --sign.
    """
    authority = open_authority(directory, now, days)
    revoked = revocations(directory, now)
    signed = [identity_of(each) for each in valid(_signed_certificates(directory), revoked)]

    keys = []
    for identity in identities:
        if identity != WATCHER_IDENTITY and any(identity.overlaps(other) for other in signed):
            text = f"skipping {identity}, which has an invitation or a signed key of its own"
            log_notice(logger, Notice("key-already-signed", text))
            continue

        member_directory = directory / identity.directory
        member_directory.mkdir(mode=0o700, exist_ok=True)
        write_key_file(member_directory / "ca.pem", to_pem(authority.certificate))
        is_new = renew or _needs_key(member_directory, revoked)
        if is_new:
            _remember_replaced(directory, member_directory / "cert.pem")
            key = certificates.new_key()
            certificate = certificates.issue_certificate(
                authority, key.public_key(), identity, now=now, validity=timedelta(days=days)
            )
            write_key_file(member_directory / "key.pem", to_pem(key), 0o600)
            write_key_file(member_directory / "cert.pem", to_pem(certificate))
        else:
            certificate = key_files.check_keys(read_keys(member_directory), identity)
        keys.append(
            IssuedKey(
                identity, member_directory, expires=certificate.not_valid_after_utc, new=is_new
            )
        )

    _copy_to_server(directory / "crl.pem")
    return keys


def _remember_replaced(directory: Path, certificate_file: Path) -> None:
    """Append a certificate that is about to be replaced to replaced.pem."""
    with suppress(ConfigError):  # there may be no valid certificate yet
        pem = to_pem(load_certificate(certificate_file))
        replaced = directory / "replaced.pem"
        earlier = replaced.read_bytes() if exists(replaced) else b""
        write_key_file(replaced, earlier + pem)


def _identities(devices: int, groups: Sequence[str]) -> list[PeerIdentity]:
    """Return the identities of the server, of each device host, and of the watcher."""
    require(1 <= devices <= _MAX_DEVICES, "--devices", devices, f"must be from 1 to {_MAX_DEVICES}")
    ungrouped = set(range(devices))
    hosts: list[tuple[int, ...]] = []
    for group in groups:
        ids = parse_ids("--group", group)
        requirement = f"must list devices from 0 to {devices - 1} that are in no other group"
        require(ungrouped.issuperset(ids), "--group", group, requirement)
        ungrouped.difference_update(ids)
        hosts.append(ids)
    hosts += [(device,) for device in ungrouped]

    device_identities = [PeerIdentity.of_devices(ids) for ids in sorted(hosts, key=min)]
    return [SERVER_IDENTITY, *device_identities, WATCHER_IDENTITY]


def open_authority(directory: Path, now: datetime, days: int = 365) -> certificates.Authority:
    """Load or create the CA, and renew its certificate if it expires within `days` days.

    Raises:
        ConfigError: `days` is out of range, the CA's files are invalid, or the directory contains
            unrelated files instead of a CA.
    """
    require(1 <= days <= _AUTHORITY_DAYS, "--days", days, f"must be from 1 to {_AUTHORITY_DAYS}")
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)

    file = directory / "ca.pem"
    key_file = directory / "ca.key"
    if exists(file) or exists(key_file):
        authority = load_authority(directory)
        if authority.certificate.not_valid_after_utc >= now + timedelta(days=days):
            return authority
        key = authority.key
    else:
        _check_empty(directory)
        key = certificates.new_key()
        write_key_file(key_file, to_pem(key), 0o600)

    certificate = certificates.issue_authority(key, now, timedelta(days=_AUTHORITY_DAYS))
    write_key_file(file, to_pem(certificate))
    return certificates.Authority(key, certificate)


def _check_empty(directory: Path) -> None:
    # Empty member directories are allowed, because they exist beforehand if they are mounted
    # volumes.
    expected = key_directories(directory)
    for entry in sorted(directory.iterdir()):
        if entry.name not in expected or any(entry.iterdir()):
            message = f"{directory} contains {entry.name} but no ca.pem; use an empty directory"
            raise ConfigError(message, code="exists")


def _needs_key(directory: Path, revoked: Container[int]) -> bool:
    """Return True if a member's directory has no key yet, or a revoked one."""
    file = directory / "cert.pem"
    key_file = directory / "key.pem"
    if exists(file) and load_certificate(file).serial_number in revoked:
        return True
    if exists(file) != exists(key_file):
        message = f"only one of {file} and {key_file} exists; use --renew to replace both"
        raise ConfigError(message, code="unreadable")
    return not exists(file)


def revoke_keys(directory: Path, members: str) -> None:
    """Revoke every key of the given members, such as "3,5-7,watcher".

    A key shared by several devices is revoked for all of them. `make_keys` issues replacements.
    """
    # Raise the error for a directory without a CA before checking `members`.
    load_authority(directory)
    wanted = _parse_members(members)
    owners = {
        certificate.serial_number: identity_of(certificate) for certificate in issued(directory)
    }

    serial_numbers = []
    without_key = set(wanted)
    for serial_number, owner in owners.items():
        covered = {member for member in wanted if owner.covers(member)}
        if covered:
            serial_numbers.append(serial_number)
            without_key -= covered

    if without_key:
        names = sorted(str(member) for member in without_key)
        message = (
            f"cannot revoke {members}: {directory} contains no key for {', '.join(names[:10])}"
        )
        raise ConfigError(message, key="--revoke", code="missing")
    revocations(directory, datetime.now(UTC), added=serial_numbers)


def revocations(
    directory: Path, now: datetime, added: Iterable[int] = (), *, replaced: Collection[int] = ()
) -> Mapping[int, datetime]:
    """Update crl.pem, and return the revocation date of every serial number in it.

    The list is created if it is missing. The serial numbers in `added` are revoked as of `now`,
    and so are the certificates of the devices that the server's audits have caught. Those in
    `replaced` are revoked as superseded, so the server does not count their holders as attackers.
    """
    authority = load_authority(directory)
    file = directory / "crl.pem"

    def write(revoked: key_files.RevocationList) -> None:
        crl = certificates.issue_revocation_list(authority, revoked, now)
        write_key_file(file, to_pem(crl))
        _copy_to_server(file)

    if not exists(file):
        write(key_files.RevocationList())
    previous = key_files.read_revocation_list(file, to_pem(authority.certificate))
    caught = key_files.read_audit_revocations(directory / SERVER_IDENTITY.directory)
    distrusted = {*caught, *added}
    superseded = previous.superseded.union(replaced) - distrusted
    dates = dict.fromkeys([*distrusted, *replaced], now)
    dates.update(previous.dates_by_serial)  # an earlier revocation keeps its date
    if len(dates) > len(previous.dates_by_serial) or superseded != previous.superseded:
        write(key_files.RevocationList(previous.number + 1, dates, superseded))
    return dates


def _copy_to_server(file: Path) -> None:
    server = file.parent / SERVER_IDENTITY.directory
    if exists(server):
        write_key_file(server / file.name, file.read_bytes())


def _parse_members(members: str) -> set[PeerIdentity]:
    names = [name.strip() for name in members.split(",")]
    if SERVER_IDENTITY.role in names:
        message = (
            "the server's key cannot be revoked, because devices do not read the revocation list; "
            "create new keys for all hosts in a different directory"
        )
        raise ConfigError(message, key="--revoke")

    numbers = [name for name in names if name != WATCHER_IDENTITY.role]
    ids = parse_ids("--revoke", ",".join(numbers)) if numbers else ()
    identities = {PeerIdentity.of_devices([device]) for device in ids}
    if WATCHER_IDENTITY.role in names:
        identities.add(WATCHER_IDENTITY)
    return identities


def list_revoked_keys(directory: Path) -> list[RevokedKey]:
    """List the revoked keys that have not expired yet, oldest revocation first."""
    dates = revocations(directory, datetime.now(UTC))
    unexpired = valid(issued(directory), revoked=())
    by_number = {certificate.serial_number: certificate for certificate in unexpired}
    keys = [
        RevokedKey(
            identity_of(certificate), since=dates[number], expires=certificate.not_valid_after_utc
        )
        for number, certificate in by_number.items()
        if number in dates
    ]
    return sorted(keys, key=lambda key: key.since)


def valid(
    candidates: Iterable[x509.Certificate], revoked: Container[int]
) -> list[x509.Certificate]:
    """Select the certificates that have neither expired nor been revoked."""
    now = datetime.now(UTC)
    return [
        certificate
        for certificate in candidates
        if certificate.serial_number not in revoked and certificate.not_valid_after_utc > now
    ]


def record_certificate(directory: Path, certificate: x509.Certificate) -> None:
    """Save a certificate that has no member directory, so that the CA can revoke it.

    Call this before handing the certificate out.
    """
    signed = directory / "signed"
    signed.mkdir(mode=0o700, exist_ok=True)
    write_key_file(signed / f"{certificate.serial_number:x}.pem", to_pem(certificate))


def _signed_certificates(directory: Path) -> list[x509.Certificate]:
    """Load the certificates that were issued for invitations and for signing requests."""
    return [load_certificate(file) for file in sorted(directory.glob("signed/*.pem"))]


def issued(directory: Path) -> Iterator[x509.Certificate]:
    """Yield every certificate that the CA has issued, including replaced and revoked ones."""
    yield from _signed_certificates(directory)
    for name in sorted(key_directories(directory)):
        file = directory / name / "cert.pem"
        if exists(file):
            yield load_certificate(file)

    replaced = directory / "replaced.pem"
    if exists(replaced):
        try:
            yield from x509.load_pem_x509_certificates(replaced.read_bytes())
        except ValueError as error:
            raise unreadable_file_error(replaced, error) from error
