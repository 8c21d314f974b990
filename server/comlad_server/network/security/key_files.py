"""Check the keys, certificates and revocation list of a directory."""

import asyncio
import logging
from collections.abc import Mapping
from contextlib import suppress
from datetime import UTC, datetime
from itertools import count
from pathlib import Path
from typing import NamedTuple, cast

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.types import CertificateIssuerPublicKeyTypes
from cryptography.hazmat.primitives.serialization import load_pem_private_key

from comlad.errors import ConfigError, ErrorCode, Notice, log_notice
from comlad.system.tls import SERVER_IDENTITY, SERVER_NAME, PeerIdentity, TlsCredentials, read_keys
from comlad_server.records.reader import translate_read_errors

logger = logging.getLogger(__name__)

FileTimes = tuple[int | None, ...]
# `comlad keys` makes the lowest 80 bits of a certificate's serial number random. The leading bits
# identify the certificate's public key, so the server recognizes a banned key after a renewal.
SERIAL_RANDOM_BITS = 80

_CLOCK_POLL_S = 1
_POLLS_PER_WARNING = 60


class RevocationList(NamedTuple):
    """The contents of crl.pem: the date on which each listed certificate was revoked."""

    number: int = 0  # increases with every new list
    dates_by_serial: Mapping[int, datetime] = {}
    # The listed certificates that were only replaced, so their holders are not known attackers.
    superseded: frozenset[int] = frozenset()


class _Certificates(NamedTuple):
    ca: x509.Certificate  # from ca.pem
    host: x509.Certificate  # from cert.pem


def check_keys(keys: TlsCredentials, identity: PeerIdentity) -> x509.Certificate:
    """Check that the key, certificate and CA match each other and the identity.

    This does not check the validity period; see `check_validity_period`.

    Returns:
        The certificate.

    Raises:
        ConfigError: A file is invalid or does not match.
    """
    directory = keys.directory
    certificates = _load_certificates(keys)
    certificate = certificates.host
    try:
        key = load_pem_private_key(keys.key, None)
    except (ValueError, TypeError) as error:
        raise _file_error(directory / "key.pem", f"is not a private key ({error})") from error
    if key.public_key() != certificate.public_key():
        raise _file_error(directory / "key.pem", "does not match cert.pem", "mismatch")

    try:
        certificate.verify_directly_issued_by(certificates.ca)
    except (InvalidSignature, ValueError, TypeError) as error:
        raise _file_error(directory / "cert.pem", "was not issued by ca.pem", "mismatch") from error

    expected = [identity.uri]
    if identity == SERVER_IDENTITY:  # TLS clients verify a DNS name, not a URI
        expected.append(SERVER_NAME)
    names = _alternative_names(certificate)
    if names != expected:
        problem = f"is for {', '.join(names) or 'nobody'}, not for {', '.join(expected)}"
        raise _file_error(directory / "cert.pem", problem, "mismatch")
    return certificate


def check_validity_period(keys: TlsCredentials) -> None:
    """Raise ConfigError if the host or CA certificate has expired or is not valid yet."""
    now = datetime.now(UTC)
    certificates = _load_certificates(keys)
    for file_name, certificate in (("ca.pem", certificates.ca), ("cert.pem", certificates.host)):
        valid_from = certificate.not_valid_before_utc
        valid_until = certificate.not_valid_after_utc
        if not valid_from <= now <= valid_until:
            problem = (
                f"is valid from {valid_from:%Y-%m-%d %H:%M} to {valid_until:%Y-%m-%d %H:%M}, "
                f"but it is now {now:%Y-%m-%d %H:%M} UTC; "
                "renew it with comlad keys --sign or --renew"
            )
            raise _file_error(keys.directory / file_name, problem, "invalid-value")


async def wait_for_clock(directory: Path) -> None:
    """Wait until the local clock reaches the start of the certificate's validity.

    A host without a battery-backed clock boots with an old date, until it has synchronized.

    Warns:
        certificate-not-yet-valid: The server is waiting, because its clock shows a time before its
            certificate becomes valid.
            Fix: Correct the clock, or wait until it has synchronized.
    """
    for poll_count in count():
        keys = read_keys(directory, SERVER_IDENTITY)
        now = datetime.now(UTC)
        path = keys.directory / "cert.pem"
        valid_from = _parse_certificate(path, keys.certificate).not_valid_before_utc
        if valid_from <= now:
            return

        if poll_count % _POLLS_PER_WARNING == 0:
            notice = Notice(
                "certificate-not-yet-valid",
                f"{path} is valid from {valid_from:%Y-%m-%d %H:%M}, but the local clock shows "
                f"{now:%Y-%m-%d %H:%M} UTC; waiting",
            )
            log_notice(logger, notice)
        await asyncio.sleep(_CLOCK_POLL_S)


def log_unusable_change(subject: str, error: ConfigError) -> None:
    """Warn that the server keeps its "certificate" or its "revocation list".

    Warns:
        new-key-files-invalid: The server's key files or its revocation list have changed but cannot
            be used, so the server keeps the old ones.
            Fix: Copy `cert.pem`, `key.pem`, `ca.pem` and `crl.pem` again. They must match.
    """
    text = f"keeping the old {subject}, because the new one is invalid: {error}"
    log_notice(logger, Notice("new-key-files-invalid", text))


def read_audit_revocations(directory: Path) -> dict[int, str]:
    """Return the reasons for revocations by audits, keyed by certificate serial number."""
    reasons = {}
    for file in sorted(directory.glob("caught/*.txt")):
        with translate_read_errors(file):
            reasons[int(file.stem, 16)] = file.read_text("utf-8").strip()
    return reasons


def read_revocation_list(path: Path, ca_pem: bytes) -> RevocationList:
    """Read a PEM revocation list, and verify its signature with the CA certificate.

    Raises:
        ConfigError: The list or the CA certificate is invalid, or the CA did not sign the list.
    """
    key = _parse_certificate(path.with_name("ca.pem"), ca_pem).public_key()
    try:
        crl = x509.load_pem_x509_crl(path.read_bytes())
        number = crl.extensions.get_extension_for_class(x509.CRLNumber).value.crl_number
        dates = {entry.serial_number: entry.revocation_date_utc for entry in crl}
        superseded = frozenset(entry.serial_number for entry in crl if _is_superseded(entry))
        is_signed = crl.is_signature_valid(cast(CertificateIssuerPublicKeyTypes, key))
    except Exception as error:  # cryptography raises many types for invalid files
        raise _file_error(path, f"is not a certificate revocation list ({error})") from error
    if not is_signed:
        raise _file_error(path, "was not signed by ca.pem", "mismatch")
    return RevocationList(number, dates, superseded)


def _is_superseded(entry: x509.RevokedCertificate) -> bool:
    reason = x509.CRLReason(x509.ReasonFlags.superseded)
    return any(extension.value == reason for extension in entry.extensions)


def expiry_dates(keys: TlsCredentials) -> dict[str, float]:
    """The expiry times of the server and CA certificates, in Unix time."""
    certificates = _load_certificates(keys)
    return {
        "server": certificates.host.not_valid_after_utc.timestamp(),
        "authority": certificates.ca.not_valid_after_utc.timestamp(),
    }


def file_times(directory: Path, *names: str) -> FileTimes:
    """The modification times of these files in nanoseconds; None for a missing file."""
    times: dict[str, int] = {}
    for name in names:
        with suppress(OSError):
            times[name] = (directory / name).stat().st_mtime_ns
    return tuple(times.get(name) for name in names)


def _load_certificates(keys: TlsCredentials) -> _Certificates:
    return _Certificates(
        ca=_parse_certificate(keys.directory / "ca.pem", keys.ca),
        host=_parse_certificate(keys.directory / "cert.pem", keys.certificate),
    )


def _parse_certificate(path: Path, data: bytes) -> x509.Certificate:
    try:
        return x509.load_pem_x509_certificate(data)
    except ValueError as error:
        raise _file_error(path, f"is not a certificate ({error})") from error


def _file_error(path: Path, problem: str, code: ErrorCode = "unreadable") -> ConfigError:
    return ConfigError(f"{path} {problem}", key="--keys", code=code)


def _alternative_names(certificate: x509.Certificate) -> list[str]:
    try:
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except x509.ExtensionNotFound:
        return []
    uris = names.get_values_for_type(x509.UniformResourceIdentifier)
    dns_names = names.get_values_for_type(x509.DNSName)
    return uris + dns_names
