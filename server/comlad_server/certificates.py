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

from comlad.config import SERVER_IDENTITY, SERVER_NAME, PeerIdentity, TlsCredentials, read_keys
from comlad.errors import ConfigError, ErrorCode
from comlad.runs import translate_read_errors

logger = logging.getLogger(__name__)

FileTimes = tuple[int | None, ...]
# The lowest 80 bits of a serial number are random. The leading bits identify the key, and stay the
# same when the certificate is renewed.
SERIAL_RANDOM_BITS = 80


class RevocationList(NamedTuple):
    """The contents of crl.pem: the date on which each listed certificate was revoked."""

    number: int = 0  # increases with every new list
    dates_by_serial: Mapping[int, datetime] = {}


def check_keys(keys: TlsCredentials, identity: PeerIdentity) -> x509.Certificate:
    """Check that the key, certificate and CA match each other and the identity.

    Returns:
        The certificate.

    Raises:
        ConfigError: A file is invalid or does not match. Dates are left to `check_validity_period`.
    """
    directory = keys.directory
    ca, certificate = _certificates(keys).values()
    try:
        key = load_pem_private_key(keys.key, None)
    except (ValueError, TypeError) as error:
        raise _bad_file(directory / "key.pem", f"is not a private key ({error})") from error
    if key.public_key() != certificate.public_key():
        raise _bad_file(directory / "key.pem", "does not match cert.pem", "mismatch")

    try:
        certificate.verify_directly_issued_by(ca)
    except (InvalidSignature, ValueError, TypeError) as error:
        raise _bad_file(directory / "cert.pem", "was not issued by ca.pem", "mismatch") from error

    expected = [identity.uri, SERVER_NAME] if identity == SERVER_IDENTITY else [identity.uri]
    names = _names(certificate)
    if names != expected:
        problem = f"is for {', '.join(names) or 'nobody'}, not for {', '.join(expected)}"
        raise _bad_file(directory / "cert.pem", problem, "mismatch")
    return certificate


def check_validity_period(keys: TlsCredentials) -> None:
    """Raise ConfigError if the certificate or that of the CA is not valid now."""
    now = datetime.now(UTC)
    for path, certificate in _certificates(keys).items():
        first = certificate.not_valid_before_utc
        last = certificate.not_valid_after_utc
        if not first <= now <= last:
            problem = f"is valid from {first:%Y-%m-%d %H:%M} to {last:%Y-%m-%d %H:%M}, but it is "
            problem += f"now {now:%Y-%m-%d %H:%M} UTC; renew it with comlad keys --sign or --renew"
            raise _bad_file(path, problem, "invalid-value")


async def wait_for_clock(directory: Path) -> None:
    """Wait until the local clock reaches the start of the certificate's validity.

    A host without a battery-backed clock boots with an old date, until it has synchronized.
    """
    for seconds in count():
        keys = read_keys(directory, SERVER_IDENTITY)
        now = datetime.now(UTC)
        path = keys.directory / "cert.pem"
        first = _load(path, keys.certificate).not_valid_before_utc
        if first <= now:
            return
        if seconds % 60 == 0:
            text = "%s is valid from %s, but the local clock shows %s UTC; waiting"
            logger.warning(text, path, f"{first:%Y-%m-%d %H:%M}", f"{now:%Y-%m-%d %H:%M}")
        await asyncio.sleep(1)


def read_audit_revocations(directory: Path) -> dict[int, str]:
    """Map the serial number of each certificate that an audit revoked to the reason."""
    reasons = {}
    for file in sorted(directory.glob("caught/*.txt")):
        with translate_read_errors(file):
            reasons[int(file.stem, 16)] = file.read_text("utf-8").strip()
    return reasons


def read_revocation_list(path: Path, ca: bytes) -> RevocationList:
    """Read a PEM revocation list, and verify its signature with the CA certificate."""
    key = _load(path.with_name("ca.pem"), ca).public_key()
    try:
        crl = x509.load_pem_x509_crl(path.read_bytes())
        number = crl.extensions.get_extension_for_class(x509.CRLNumber).value.crl_number
        dates = {entry.serial_number: entry.revocation_date_utc for entry in crl}
        is_signed = crl.is_signature_valid(cast(CertificateIssuerPublicKeyTypes, key))
    except Exception as error:  # cryptography raises many types for invalid files
        raise _bad_file(path, f"is not a certificate revocation list ({error})") from error
    if not is_signed:
        raise _bad_file(path, "was not signed by ca.pem", "mismatch")
    return RevocationList(number, dates)


def expiry_dates(keys: TlsCredentials) -> dict[str, float]:
    """The expiry times of the server and CA certificates, in Unix time."""
    ca, certificate = _certificates(keys).values()
    return {
        "server": certificate.not_valid_after_utc.timestamp(),
        "authority": ca.not_valid_after_utc.timestamp(),
    }


def file_times(directory: Path, *names: str) -> FileTimes:
    """The modification times of these files in nanoseconds; None for a missing file."""
    times: dict[str, int] = {}
    for name in names:
        with suppress(OSError):
            times[name] = (directory / name).stat().st_mtime_ns
    return tuple(times.get(name) for name in names)


def _certificates(keys: TlsCredentials) -> dict[Path, x509.Certificate]:
    """Map the paths of ca.pem and cert.pem, in this order, to their certificates."""
    files = {keys.directory / "ca.pem": keys.ca, keys.directory / "cert.pem": keys.certificate}
    return {path: _load(path, data) for path, data in files.items()}


def _load(path: Path, data: bytes) -> x509.Certificate:
    try:
        return x509.load_pem_x509_certificate(data)
    except ValueError as error:
        raise _bad_file(path, f"is not a certificate ({error})") from error


def _bad_file(path: Path, problem: str, code: ErrorCode = "unreadable") -> ConfigError:
    return ConfigError(f"{path} {problem}", key="--keys", code=code)


def _names(certificate: x509.Certificate) -> list[str]:
    try:
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except x509.ExtensionNotFound:
        return []
    uris = names.get_values_for_type(x509.UniformResourceIdentifier)
    dns_names = names.get_values_for_type(x509.DNSName)
    return uris + dns_names
