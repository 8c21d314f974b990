"""Invite a machine: write one file with the server's address and a key for its devices."""

from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import NamedTuple

from cryptography import x509

from comlad.config.arguments import parse_ids
from comlad.errors import ConfigError
from comlad.system.certificates import identity_of
from comlad.system.files import write_key_file
from comlad.system.invitations import Invitation, check_server_address, format_invitation
from comlad.system.tls import SERVER_IDENTITY, PeerIdentity
from comlad_deploy.keys import authority as authority_files
from comlad_deploy.keys import certificates
from comlad_deploy.keys.certificates import to_pem
from comlad_server.network.security.invitations import Acceptance, Invitations

# An invitation that no machine has accepted expires after this time.
_TIME_TO_ACCEPT = timedelta(days=7)


class IssuedInvitation(NamedTuple):
    """A new invitation, with the keys of the server and the watcher that belong to its CA."""

    file: Path
    certificate: x509.Certificate
    operator_keys: list[authority_files.IssuedKey]
    replaced: list[authority_files.RevokedKey]  # the keys that were revoked in its favor


def invite(
    directory: Path,
    devices: str,
    server: str | None = None,
    *,
    days: int = 365,
    replace: bool = False,
    now: datetime | None = None,
) -> IssuedInvitation:
    """Write an invitation into the CA's directory, and create the CA and its keys if necessary.

    Args:
        directory: The directory of the CA.
        devices: The IDs of the guest's devices, such as "0-6".
        server: The HOST:PORT at which the guest reaches the server.
        days: The validity period of the guest's certificate.
        replace: Whether to revoke the valid certificates that have any of these IDs.
        now: The start of the validity period (default: the current time).

    Raises:
        ConfigError: An argument is invalid, or one of the devices already has a certificate.
    """
    identity = PeerIdentity.of_devices(parse_ids("--invite", devices))
    if server is None:
        message = "--invite requires --server HOST:PORT, the address that the guest connects to"
        raise ConfigError(message, key="--server", code="missing")
    check_server_address(server)
    now = now or datetime.now(UTC)

    authority = authority_files.open_authority(directory, now, days)
    conflicting = _conflicting_certificates(directory, identity, now)
    if conflicting and not replace:
        problem = f"there is already a key or an invitation for {identity_of(conflicting[0])}"
        fix = "choose different IDs, or add --replace to revoke it"
        raise ConfigError(f"{problem}; {fix}", key="--invite", code="exists")
    operator_keys = authority_files.make_operator_keys(directory, max(days, 365))

    key = certificates.new_key()
    validity = timedelta(days=days)
    certificate = certificates.issue_certificate(
        authority,
        key.public_key(),
        identity,
        now=now,
        validity=validity,
        accept_by=now + min(validity, _TIME_TO_ACCEPT),
    )
    authority_files.record_certificate(directory, certificate)
    authority_files.revocations(
        directory, now, replaced=[each.serial_number for each in conflicting]
    )

    invitation = Invitation(
        server, ca=to_pem(authority.certificate), certificate=to_pem(certificate), key=to_pem(key)
    )
    file = directory / f"{identity.directory}.invitation"
    write_key_file(file, format_invitation(invitation).encode(), 0o600)

    replaced = [
        authority_files.RevokedKey(identity_of(each), since=now, expires=each.not_valid_after_utc)
        for each in conflicting
    ]
    return IssuedInvitation(file, certificate, operator_keys, replaced)


def find_acceptance(directory: Path, certificate: x509.Certificate) -> Acceptance | None:
    """The machine that has accepted an invitation, if the server's record is readable from here."""
    try:
        return Invitations(directory / SERVER_IDENTITY.directory).find(certificate.serial_number)
    except OSError:
        return None


def _conflicting_certificates(
    directory: Path, identity: PeerIdentity, now: datetime
) -> list[x509.Certificate]:
    """The valid certificates that share a device with `identity`."""
    revoked = authority_files.revocations(directory, now)
    valid = authority_files.valid(authority_files.issued(directory), revoked)
    return [each for each in valid if identity_of(each).overlaps(identity)]
