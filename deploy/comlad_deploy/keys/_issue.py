"""Create a cluster's certificate authority (CA) and a key and certificate for each member.

Later calls keep existing keys and create only missing or revoked ones. If the CA certificate would
expire before a new certificate, it is renewed with the same private key.
"""

import json
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path

from cryptography.hazmat.primitives.asymmetric import ec

from comlad.config import (
    SERVER,
    WATCHER,
    PeerIdentity,
    key_directories,
    parse_ids,
    read_keys,
    require,
)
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
    """A private key and its certificate, in a directory to be copied to one host."""

    identity: PeerIdentity
    directory: Path
    expires: datetime
    new: bool  # False if the key already existed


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
        groups: Ranges of device IDs, such as "0-3", that share a host and a key.
        days: The validity period of new certificates.
        renew: Also replace existing keys and certificates, except the CA's.
        now: The start of the validity period (default: the current time).
    """
    require(1 <= days <= _AUTHORITY_DAYS, "--days", days, f"must be from 1 to {_AUTHORITY_DAYS}")
    identities = _identities(devices, groups)
    now, validity = now or datetime.now(UTC), timedelta(days=days)
    with _writing_to(directory):
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        authority = _authority(directory, now, validity)
        revoked = load_revocations(directory, authority, now).dates
        keys = []
        for identity in identities:
            own = directory / identity.directory
            file = own / "cert.pem"
            replace = renew or (file.exists() and load_certificate(file).serial_number in revoked)
            keys.append(_make_key(own, identity, authority, now, validity, renew=replace))
        copy_to_server(directory)
    return keys


def revoke_keys(directory: Path, members: str, now: datetime | None = None) -> None:
    """Revoke every key of the given members, such as "3,5-7,watcher".

    A key shared by several devices is revoked for all of them. `make_keys` issues replacements.
    """
    with _writing_to(directory):
        revoke(directory, _load_authority(directory), members, now or datetime.now(UTC))


def list_revoked_keys(directory: Path) -> list[RevokedKey]:
    """List the revoked keys that have not expired yet, oldest revocation first."""
    now = datetime.now(UTC)
    revocations = load_revocations(directory, _load_authority(directory), now)
    return revoked_keys(directory, revocations, now)


@contextmanager
def _writing_to(directory: Path) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise ConfigError(f"cannot write to {directory} ({error})", code="unwritable") from error


def _identities(devices: int, groups: Sequence[str]) -> list[PeerIdentity]:
    require(1 <= devices <= 10**5, "--devices", devices, "must be from 1 to 100000")
    ungrouped = set(range(devices))
    hosts: list[tuple[int, ...]] = []
    for group in groups:
        ids = parse_ids("--group", group)
        requirement = f"must contain only ungrouped devices from 0 to {devices - 1}"
        require(ungrouped.issuperset(ids), "--group", group, requirement)
        ungrouped.difference_update(ids)
        hosts.append(ids)
    hosts += [(device,) for device in ungrouped]
    return [SERVER, *(PeerIdentity.of_devices(ids) for ids in sorted(hosts, key=min)), WATCHER]


def _authority(directory: Path, now: datetime, validity: timedelta) -> Authority:
    """Load the CA, or create one if the directory has no keys yet."""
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
    authority = Authority(load_key(key_file), load_certificate(file))
    if authority.certificate.public_key() != authority.key.public_key():
        raise ConfigError(f"{key_file} is not the private key of {file}", code="mismatch")
    return authority


def _check_empty(directory: Path) -> None:
    """Allow only empty key directories, which already exist if each is a mounted volume."""
    expected = key_directories(directory)
    for entry in sorted(directory.iterdir()):
        if entry.name not in expected or any(entry.iterdir()):
            message = f"{directory} contains {entry.name} but no ca.pem; use an empty directory"
            raise ConfigError(message, code="exists")


def _make_key(
    directory: Path,
    identity: PeerIdentity,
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
        message = f"{missing} is missing but {present.name} exists; use --renew to replace both"
        raise ConfigError(message, code="unreadable")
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
    """Describe the issued and revoked keys, and tell the user which files to copy."""
    paragraphs = []
    if keys:
        width = max(len(str(key.directory)) for key in keys)
        paragraphs.append("\n".join(f"{key.directory!s:<{width}}  {_status(key)}" for key in keys))
    if revoked:
        lines = [
            f"revoked on {key.since:%Y-%m-%d}: the key of {key.identity}"
            + ", for all of its devices" * (key.identity.count > 1)
            for key in revoked
        ]
        lines.append(f"Copy {directory / 'server' / 'crl.pem'} to the server's key directory.")
        paragraphs.append("\n".join(lines) + " It takes effect within seconds.")
    if keys:
        paragraphs.append(
            "Copy each directory only to its own host, and pass it as --keys there.\n"
            f"Keep {directory / 'ca.key'} secret: anyone who has it can issue valid certificates."
        )
    return "\n\n".join(paragraphs)


def _status(key: IssuedKey) -> str:
    origin, date = "new" if key.new else "kept", f"{key.expires:%Y-%m-%d}"
    if key.expires < datetime.now(UTC):
        return f"{origin}, expired on {date}; use --renew to replace it"
    return f"{origin}, valid until {date}"


def keys_as_json(directory: Path, keys: Sequence[IssuedKey], revoked: Sequence[RevokedKey]) -> str:
    """Describe the issued and revoked keys as a JSON object."""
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
        {"name": key.identity.uri, "since": key.since.isoformat(), "until": key.expires.isoformat()}
        for key in revoked
    ]
    document = {"ca": str(directory / "ca.pem"), "keys": entries, "revoked": old}
    return json.dumps(document, indent=2)
