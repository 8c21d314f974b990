"""Create the certificate authority of a cluster and a key for each of its members.

A second call creates what is missing or revoked, and keeps the rest. A certificate of the authority
that would expire before a new key is replaced, with the same private key.
"""

import json
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path

from cryptography.hazmat.primitives.asymmetric import ec

from comlad.config import SERVER, WATCHER, Identity, key_directories, parse_ids, read_keys, require
from comlad.errors import ConfigError
from comlad_deploy.files import write_bytes
from comlad_deploy.keys._revocation import (
    RevokedKey,
    copy_to_server,
    load_revocations,
    revoke,
    revoked_keys,
    save_replaced,
)
from comlad_deploy.keys._x509 import (
    Authority,
    issue_authority,
    issue_certificate,
    load_certificate,
    load_key,
    to_pem,
)
from comlad_server.certificates import check_keys

_AUTHORITY_DAYS = 5 * 365


@dataclass(frozen=True, slots=True)
class IssuedKey:
    """A private key with its certificate, in a directory that is copied to one host."""

    identity: Identity
    directory: Path
    expires: datetime
    new: bool  # False if it existed before


def make_keys(
    directory: Path,
    devices: int,
    groups: Sequence[str] = (),
    *,
    days: int = 365,
    renew: bool = False,
    now: datetime | None = None,
) -> list[IssuedKey]:
    """Create the missing keys of a cluster.

    Args:
        groups: Device ids, such as "0-3", of each host with several devices and one key.
            Every other device gets a key of its own.
        days: Validity of new certificates.
        renew: Replace existing keys and certificates too, except those of the authority.
        now: Start of the validity (default: the current time).

    Returns:
        The keys of the server, the devices and the watcher, in this order.

    Raises:
        ConfigError: An argument is out of range, existing files do not match each other,
            or the directory cannot be written.
    """
    require(1 <= days <= _AUTHORITY_DAYS, "--days", days, f"must be 1 to {_AUTHORITY_DAYS}")
    identities = _identities(devices, groups)
    now, validity = now or datetime.now(UTC), timedelta(days=days)
    try:
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        authority = _authority(directory, now, validity)
        revoked = load_revocations(directory, authority, now).dates
        keys = []
        for identity in identities:
            own = directory / identity.directory
            replace = renew or _is_revoked(own / "cert.pem", revoked)
            keys.append(_make_key(own, identity, authority, now, validity, renew=replace))
        copy_to_server(directory)
    except OSError as error:
        raise ConfigError(f"{directory}: cannot be written ({error})") from error
    return keys


def revoke_keys(directory: Path, members: str, now: datetime | None = None) -> None:
    """Revoke all keys of some members, such as "3,5-7,watcher".

    A key of several devices is revoked as a whole. `make_keys` creates new keys for them.

    Raises:
        ConfigError: A member has no key, or the directory is not one of `make_keys`.
    """
    try:
        revoke(directory, _load_authority(directory), members, now or datetime.now(UTC))
    except OSError as error:
        raise ConfigError(f"{directory}: cannot be written ({error})") from error


def list_revoked_keys(directory: Path) -> list[RevokedKey]:
    """The revoked keys that have not expired, by date."""
    now = datetime.now(UTC)
    revocations = load_revocations(directory, _load_authority(directory), now)
    return revoked_keys(directory, revocations, now)


def _identities(devices: int, groups: Sequence[str]) -> list[Identity]:
    require(1 <= devices <= 10**5, "--devices", devices, "must be 1 to 100000")
    ungrouped = set(range(devices))
    hosts: list[tuple[int, ...]] = []
    for group in groups:
        ids = parse_ids("--group", group)
        if not ungrouped.issuperset(ids):
            raise ConfigError(
                f"--group {group}: must be devices from 0 to {devices - 1}, each in one group only"
            )
        ungrouped.difference_update(ids)
        hosts.append(ids)
    hosts += [(device,) for device in ungrouped]
    return [SERVER, *(Identity.of_devices(ids) for ids in sorted(hosts, key=min)), WATCHER]


def _authority(directory: Path, now: datetime, validity: timedelta) -> Authority:
    """Load the authority of this directory, or create one if the directory has no keys yet."""
    file, key_file = directory / "ca.pem", directory / "ca.key"
    if file.exists() or key_file.exists():
        authority = _load_authority(directory)
        if authority.certificate.not_valid_after_utc >= now + validity:
            return authority
        key = authority.key
    else:
        _check_empty(directory)
        key = ec.generate_private_key(ec.SECP256R1())
        write_bytes(key_file, to_pem(key), 0o600)
    authority = Authority(key, issue_authority(key, now, timedelta(days=_AUTHORITY_DAYS)))
    write_bytes(file, to_pem(authority.certificate), 0o644)
    return authority


def _load_authority(directory: Path) -> Authority:
    file, key_file = directory / "ca.pem", directory / "ca.key"
    if not key_file.exists():
        raise ConfigError(f"{key_file} is missing: must be the key of the ca.pem beside it")
    authority = Authority(load_key(key_file), load_certificate(file))
    if authority.certificate.public_key() != authority.key.public_key():
        raise ConfigError(f"{key_file} must be the key of the ca.pem beside it")
    return authority


def _check_empty(directory: Path) -> None:
    """Raise ConfigError if the directory has anything but empty key directories.

    Those exist beforehand where each is a volume of its own.
    """
    expected = key_directories(directory)
    for entry in sorted(directory.iterdir()):
        if entry.name not in expected or any(entry.iterdir()):
            raise ConfigError(
                f"{directory}: has {entry.name} but no ca.pem: must be empty before the first use"
            )


def _is_revoked(file: Path, revoked: Collection[int]) -> bool:
    return file.exists() and load_certificate(file).serial_number in revoked


def _make_key(
    directory: Path,
    identity: Identity,
    authority: Authority,
    now: datetime,
    validity: timedelta,
    *,
    renew: bool,
) -> IssuedKey:
    directory.mkdir(mode=0o700, exist_ok=True)
    write_bytes(directory / "ca.pem", to_pem(authority.certificate), 0o644)
    file, key_file = directory / "cert.pem", directory / "key.pem"
    if file.exists() != key_file.exists() and not renew:
        missing, present = (key_file, file) if file.exists() else (file, key_file)
        raise ConfigError(f"{missing} is missing but {present.name} exists; --renew replaces both")
    if new := renew or not file.exists():
        if file.exists():
            save_replaced(directory.parent, file)
        key = ec.generate_private_key(ec.SECP256R1())
        certificate = issue_certificate(authority, key.public_key(), identity, now, validity)
        write_bytes(key_file, to_pem(key), 0o600)
        write_bytes(file, to_pem(certificate), 0o644)
    else:
        certificate = check_keys(read_keys(directory), identity)
    return IssuedKey(identity, directory, certificate.not_valid_after_utc, new)


def describe_keys(directory: Path, keys: Sequence[IssuedKey], revoked: Sequence[RevokedKey]) -> str:
    """List the keys with their expiry dates and the revoked keys, and say what to copy where."""
    paragraphs = []
    if keys:
        paragraphs.append(_describe_issued(keys))
    if revoked:
        paragraphs.append(_describe_revoked(directory, revoked))
    if keys:
        paragraphs.append(
            "Copy to each host only its own directory, and pass it there as --keys.\n"
            f"Keep {directory / 'ca.key'} here and secret: whoever has it can issue valid keys."
        )
    return "\n\n".join(paragraphs)


def _describe_issued(keys: Sequence[IssuedKey]) -> str:
    width = max(len(str(key.directory)) for key in keys)
    now = datetime.now(UTC)
    lines = []
    for key in keys:
        line = f"{key.directory!s:<{width}}  {'new' if key.new else 'kept'}, "
        if key.expires < now:
            lines.append(line + f"expired on {key.expires:%Y-%m-%d}; --renew replaces it")
        else:
            lines.append(line + f"valid until {key.expires:%Y-%m-%d}")
    return "\n".join(lines)


def _describe_revoked(directory: Path, revoked: Sequence[RevokedKey]) -> str:
    lines = []
    for key in revoked:
        whole = ", for all of its devices" if key.identity.count > 1 else ""
        lines.append(f"revoked on {key.since:%Y-%m-%d}: the key of {key.identity}{whole}")
    file = directory / "server" / "crl.pem"
    lines.append(f"Copy {file} to the server's keys: it refuses these keys within seconds.")
    return "\n".join(lines)


def keys_as_json(directory: Path, keys: Sequence[IssuedKey], revoked: Sequence[RevokedKey]) -> str:
    """The keys as a JSON object, for scripts."""
    entries = [
        {
            "name": key.identity.uri,
            "directory": str(key.directory),
            "until": key.expires.isoformat(),
            "new": key.new,
        }
        for key in keys
    ]
    old = [
        {
            "name": key.identity.uri,
            "since": key.since.isoformat(),
            "until": key.expires.isoformat(),
        }
        for key in revoked
    ]
    document = {"ca": str(directory / "ca.pem"), "keys": entries, "revoked": old}
    return json.dumps(document, indent=2)
