"""Check the keys, certificates and revocation list of a directory."""

import asyncio
import logging
from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import UTC, datetime
from itertools import count
from pathlib import Path
from typing import cast

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.types import CertificateIssuerPublicKeyTypes
from cryptography.hazmat.primitives.serialization import load_pem_private_key

from comlad.config import SERVER, SERVER_NAME, Identity, Keys, read_keys
from comlad.errors import ConfigError
from comlad.runs import reading

__all__ = [
    "FileTimes",
    "RevocationList",
    "check_dates",
    "check_keys",
    "expiry_dates",
    "file_times",
    "read_caught_keys",
    "read_revocation_list",
    "wait_for_clock",
]

logger = logging.getLogger(__name__)

FileTimes = tuple[int | None, ...]


@dataclass(frozen=True, slots=True)
class RevocationList:
    """The revoked certificates of an authority.

    Args:
        number: Of the list; a newer one has a greater number.
        dates: When each certificate was revoked, by its serial number.
    """

    number: int = 0
    dates: Mapping[int, datetime] = field(default_factory=dict)


def check_keys(keys: Keys, identity: Identity) -> x509.Certificate:
    """The certificate, if the keys belong together and to an identity.

    Raises:
        ConfigError: A file is wrong; names it.
    """
    directory = keys.directory
    ca = _load(directory / "ca.pem", keys.ca)
    certificate = _load(directory / "cert.pem", keys.certificate)
    try:
        key = load_pem_private_key(keys.key, None)
    except (ValueError, TypeError) as error:
        raise ConfigError(
            f"--keys: {directory / 'key.pem'} must be a private key ({error})"
        ) from error
    if key.public_key() != certificate.public_key():
        raise ConfigError(
            f"--keys: {directory / 'key.pem'} must be the key of the cert.pem beside it"
        )
    try:
        certificate.verify_directly_issued_by(ca)
    except (InvalidSignature, ValueError, TypeError) as error:
        raise ConfigError(
            f"--keys: {directory / 'cert.pem'} must be issued by the ca.pem beside it"
        ) from error
    if (names := _names(certificate)) != _expected(identity):
        raise ConfigError(
            f"--keys: {directory / 'cert.pem'} is for {', '.join(names) or 'nobody'}: "
            f"must be for {', '.join(_expected(identity))}"
        )
    return certificate


def check_dates(keys: Keys) -> None:
    """Raise ConfigError if a certificate has expired or is not valid yet."""
    now = datetime.now(UTC)
    for name, data in (("ca.pem", keys.ca), ("cert.pem", keys.certificate)):
        path = keys.directory / name
        certificate = _load(path, data)
        first, last = certificate.not_valid_before_utc, certificate.not_valid_after_utc
        if not first <= now <= last:
            raise ConfigError(
                f"--keys: {path} is valid from {first:%Y-%m-%d %H:%M} to {last:%Y-%m-%d %H:%M}: "
                f"must be now, {now:%Y-%m-%d %H:%M} UTC; comlad keys --renew makes new ones"
            )


async def wait_for_clock(directory: Path) -> None:
    """Wait until the server's certificate has become valid, with a warning each minute.

    A host without a battery boots with a date long ago.

    Raises:
        ConfigError: The keys in the directory cannot be read.
    """
    for seconds in count():
        keys, now = read_keys(directory, SERVER), datetime.now(UTC)
        path = keys.directory / "cert.pem"
        if (first := _load(path, keys.certificate).not_valid_before_utc) <= now:
            return
        if seconds % 60 == 0:
            text = "%s is valid from %s, and it is %s UTC by the clock here; waiting"
            logger.warning(text, path, f"{first:%Y-%m-%d %H:%M}", f"{now:%Y-%m-%d %H:%M}")
        await asyncio.sleep(1)


def read_caught_keys(directory: Path) -> dict[int, str]:
    """By serial number, why audits of the server with these keys have revoked a certificate.

    Raises:
        ConfigError: A file caught/SERIAL.txt cannot be read.
    """
    reasons = {}
    for file in sorted(directory.glob("caught/*.txt")):
        with reading(file):
            reasons[int(file.stem, 16)] = file.read_text("utf-8").strip()
    return reasons


def read_revocation_list(path: Path, ca: bytes) -> RevocationList:
    """Read an X.509 certificate revocation list.

    Args:
        path: The file, in PEM.
        ca: The certificate of the authority, in PEM.

    Raises:
        ConfigError: The file cannot be read, or is not a list of this authority.
    """
    key = _load(path.with_name("ca.pem"), ca).public_key()
    try:
        found = x509.load_pem_x509_crl(path.read_bytes())
        number = found.extensions.get_extension_for_class(x509.CRLNumber).value.crl_number
        dates = {each.serial_number: each.revocation_date_utc for each in found}
        is_signed = found.is_signature_valid(cast(CertificateIssuerPublicKeyTypes, key))
    except Exception as error:  # cryptography has many for invalid files
        raise ConfigError(f"{path} must be a certificate revocation list ({error})") from error
    if not is_signed:
        raise ConfigError(f"{path} must be signed by the authority of the ca.pem beside it")
    return RevocationList(number, dates)


def expiry_dates(keys: Keys) -> dict[str, float]:
    """When the certificates of the server and its authority expire, as Unix time."""
    files = {"server": ("cert.pem", keys.certificate), "authority": ("ca.pem", keys.ca)}
    return {
        name: _load(keys.directory / file, data).not_valid_after_utc.timestamp()
        for name, (file, data) in files.items()
    }


def file_times(directory: Path, *names: str) -> FileTimes:
    """Changes if one of these files does; a missing file has no time."""
    times: list[int | None] = []
    for name in names:
        try:
            times.append((directory / name).stat().st_mtime_ns)
        except OSError:
            times.append(None)
    return tuple(times)


def _load(path: Path, data: bytes) -> x509.Certificate:
    try:
        return x509.load_pem_x509_certificate(data)
    except ValueError as error:
        raise ConfigError(f"--keys: {path} must be a certificate ({error})") from error


def _names(certificate: x509.Certificate) -> list[str]:
    try:
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except x509.ExtensionNotFound:
        return []
    uris = names.get_values_for_type(x509.UniformResourceIdentifier)
    return [*uris, *names.get_values_for_type(x509.DNSName)]


def _expected(identity: Identity) -> list[str]:
    return [identity.uri, SERVER_NAME] if identity == SERVER else [identity.uri]
