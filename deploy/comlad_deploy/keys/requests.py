"""Handle certificate signing requests (PKCS#10).

A host creates a key and a request, the operator signs it, and the host installs the certificate.
A request is untrusted, so only its public key is used. Each key is signed for only one identity,
which ensures that revoking an identity revokes every certificate of its key.
"""

import re
from collections.abc import Container, Iterable
from datetime import UTC, datetime, timedelta
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, rsa

from comlad.config.arguments import parse_ids
from comlad.config.checks import read_file, require
from comlad.errors import ConfigError, ErrorCode
from comlad.system.certificates import identity_of
from comlad.system.files import exists, write_key_file, writing
from comlad.system.tls import SERVER_IDENTITY, WATCHER_IDENTITY, PeerIdentity, TlsCredentials
from comlad_deploy.keys import certificates
from comlad_deploy.keys.authority import (
    issued,
    open_authority,
    record_certificate,
    revocations,
    valid,
)
from comlad_deploy.keys.certificates import fingerprint, load_key, to_pem
from comlad_server.network.security.key_files import check_validity_period

_CURVES = ("secp256r1", "secp384r1")
_MIN_RSA_BITS = 2048
_MAX_RSA_BITS = 4096
_RSA_EXPONENT = 65537


def create_request(directory: Path) -> str:
    """Write request.csr, and key.pem unless it exists. Return the key's fingerprint."""
    if exists(directory / "ca.key"):
        raise _refused(directory, "contains a CA; use a separate directory", "--request", "exists")

    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    key_file = directory / "key.pem"
    if not exists(key_file):
        write_key_file(key_file, to_pem(certificates.new_key()), 0o600)

    subject = x509.Name.from_rfc4514_string("CN=comlad")
    key = load_key(key_file)
    request = x509.CertificateSigningRequestBuilder(subject).sign(key, hashes.SHA256())
    write_key_file(directory / "request.csr", to_pem(request))
    return fingerprint(request.public_key())


def sign_request(
    directory: Path,
    file: Path,
    holder: str,
    *,
    days: int = 365,
    replace: bool = False,
    fingerprint: str | None = None,
) -> x509.Certificate:
    """Sign the request NAME.csr, and write the new certificate and the CA's to NAME.crt.

    Args:
        directory: The directory of the CA.
        holder: The value of --for: device IDs, "server" or "watcher".
        days: The validity period of the certificate.
        replace: Whether to revoke the holder's valid certificates that belong to other keys.
        fingerprint: If given, the request's key must have this fingerprint.

    Raises:
        ConfigError: The request is invalid, or conflicts with an earlier certificate.
    """
    identity = _parse_holder(holder)
    key = _read_request(file)
    now = datetime.now(UTC)
    _check_fingerprint(f"the key in {file}", certificates.fingerprint(key), fingerprint)
    out = file.with_suffix(".crt")
    if exists(out) and b"PRIVATE KEY" in out.read_bytes():
        raise _refused(out, "contains a private key; rename the request", "--sign", "exists")

    revoked = revocations(directory, now)
    all_issued = list(issued(directory))
    same_key = [earlier for earlier in all_issued if earlier.public_key() == key]
    _check_key_reuse(file, identity, same_key=same_key, revoked=revoked)
    other_keys = [earlier for earlier in valid(all_issued, revoked) if earlier.public_key() != key]
    conflicting = [earlier for earlier in other_keys if identity_of(earlier).overlaps(identity)]
    if (
        conflicting and not replace and identity != WATCHER_IDENTITY
    ):  # there may be several watchers
        problem = f"a different key has a valid certificate for {identity_of(conflicting[0])}"
        raise ConfigError(f"{problem}; add --replace to revoke it", key="--for", code="exists")

    authority = open_authority(directory, now, days)
    certificate = certificates.issue_certificate(
        authority, key, identity, now=now, validity=timedelta(days=days)
    )
    record_certificate(directory, certificate)
    replaced = (
        [earlier_certificate.serial_number for earlier_certificate in conflicting]
        if replace
        else []
    )
    revocations(directory, now, replaced=replaced)

    bundle = to_pem(certificate) + to_pem(authority.certificate)
    if identity == SERVER_IDENTITY:
        bundle += (directory / "crl.pem").read_bytes()
    with writing(out, "--sign"):
        write_key_file(out, bundle)
    return certificate


def _parse_holder(holder: str) -> PeerIdentity:
    if holder == "server":
        return SERVER_IDENTITY
    if holder == "watcher":
        return WATCHER_IDENTITY

    is_ids = re.fullmatch(r"[\d\s,-]+", holder) is not None
    require(
        is_ids, "--for", holder, "must be device IDs such as 0-6, or the word server or watcher"
    )
    return PeerIdentity.of_devices(parse_ids("--for", holder))


def _check_key_reuse(
    file: Path,
    identity: PeerIdentity,
    same_key: Iterable[x509.Certificate],
    revoked: Container[int],
) -> None:
    """Refuse a request whose key was revoked, or was signed for a different identity."""
    for earlier in same_key:
        owner = identity_of(earlier)
        if earlier.serial_number in revoked or owner != identity:
            problem = f"reuses a key of {owner}, but only its holder can renew an unrevoked key"
            raise _refused(
                file, f"{problem}; run --request in a new directory", "--sign", "conflict"
            )


def install_certificate(directory: Path, file: Path, expected: str | None) -> x509.Certificate:
    """Check a signed certificate, and install it next to the host's private key.

    Args:
        directory: The host's key directory, in which `create_request` was run.
        file: The NAME.crt that `sign_request` wrote.
        expected: The fingerprint that the CA must have, or None to skip that check.

    Raises:
        ConfigError: The file is damaged, comes from a different CA, belongs to a different key, or
            is outside its validity period.
    """
    data = read_file(file)
    ca_file = directory / "ca.pem"
    key_file = directory / "key.pem"
    if not exists(key_file):
        problem = "does not exist; pass the directory in which this host ran --request"
        raise _refused(key_file, problem, "--install", "unreadable")

    try:
        certificate, ca = x509.load_pem_x509_certificates(data)
        certificate.verify_directly_issued_by(ca)
        ca.verify_directly_issued_by(ca)
        crl = x509.load_pem_x509_crl(data) if identity_of(certificate) == SERVER_IDENTITY else None
    except Exception as error:  # cryptography raises many types for invalid files
        problem = "is damaged, or was not written by comlad keys --sign"
        raise _refused(file, problem, "--install", "unreadable") from error

    _check_fingerprint(f"the CA in {file}", fingerprint(ca.public_key()), expected)
    if exists(ca_file) and certificates.load_certificate(ca_file).public_key() != ca.public_key():
        problem = f"is from a different CA than {ca_file}; run --request in a new directory"
        raise _refused(file, problem, "--install", "conflict")
    if load_key(key_file).public_key() != certificate.public_key():
        raise _refused(file, f"is for a different key than {key_file}", "--install", "mismatch")
    check_validity_period(
        TlsCredentials(directory, ca=to_pem(ca), certificate=to_pem(certificate), key=b"")
    )

    key_file.chmod(0o600)
    if crl is not None and not exists(directory / "crl.pem"):  # an existing list may be newer
        write_key_file(directory / "crl.pem", to_pem(crl))
    write_key_file(ca_file, to_pem(ca))
    write_key_file(directory / "cert.pem", to_pem(certificate))
    return certificate


def _read_request(file: Path) -> certificates.PublicKey:
    """Return the public key of a PEM request, after checking its type and signature."""
    data = read_file(file)
    try:
        request = x509.load_pem_x509_csr(data)
        key = request.public_key()
    except Exception as error:  # cryptography raises many types for invalid files
        problem = "is not a certificate signing request in PEM format with an EC or RSA key"
        raise _refused(file, problem, "--sign", "unreadable") from error

    # gRPC's TLS cannot use P-521, secp256k1, Ed25519 or RSA-PSS keys. An RSA-PSS key loads as
    # plain RSA, and differs only in its encoding.
    if isinstance(key, rsa.RSAPublicKey):
        has_usable_size = _MIN_RSA_BITS <= key.key_size <= _MAX_RSA_BITS
        is_usable = has_usable_size and key.public_numbers().e == _RSA_EXPONENT
    else:
        is_usable = isinstance(key, ec.EllipticCurvePublicKey) and key.curve.name in _CURVES
    if not is_usable or not _has_standard_encoding(key, request):
        problem = "has a weak or unsupported key; use P-256, P-384 or RSA (2048-4096 bits, e=65537)"
        raise _refused(file, problem, "--sign", "wrong-type")

    if not request.is_signature_valid:
        raise _refused(file, "has no valid SHA-2 signature; create it again", "--sign", "mismatch")
    return key


def _has_standard_encoding(key: certificates.PublicKey, request: certificates.Request) -> bool:
    """Return True if encoding the loaded key again gives the bytes that the request contains."""
    return certificates.to_der(key) in request.tbs_certrequest_bytes


def _check_fingerprint(name: str, actual: str, expected: str | None) -> None:
    if expected is not None and expected.replace(":", "").lower() != actual:
        message = f"{name} has the fingerprint {actual}, not {expected}; ask for the file again"
        raise ConfigError(message, key="--fingerprint", code="mismatch")


def _refused(file: Path, problem: str, option: str, code: ErrorCode) -> ConfigError:
    return ConfigError(f"{file} {problem}", key=option, code=code)
