"""Handle certificate signing requests (PKCS#10).

A host creates a key and a request, the operator signs it, and the host installs the certificate.
A request is untrusted, so only its public key is used. Each key is signed for only one identity,
which ensures that revoking an identity revokes every certificate of its key.
"""

from datetime import UTC, datetime, timedelta
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, rsa

from comlad.config import SERVER, WATCHER, Keys, PeerIdentity, parse_ids, read_file, require
from comlad.errors import ConfigError, ErrorCode
from comlad.files import write_key_file, writing
from comlad_deploy.keys import _x509
from comlad_deploy.keys._authority import issued, open_authority, revocations, valid
from comlad_deploy.keys._x509 import fingerprint, identity_of, load_key, to_pem
from comlad_server.certificates import check_dates

_CURVES = ("secp256r1", "secp384r1")


def create_request(directory: Path) -> str:
    """Write request.csr, and key.pem unless it exists. Return the key's fingerprint."""
    if (directory / "ca.key").exists():
        raise _refused(directory, "contains a CA; use a separate directory", "--request", "exists")
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    if not (file := directory / "key.pem").exists():
        write_key_file(file, to_pem(_x509.new_key()), 0o600)
    subject = x509.Name.from_rfc4514_string("CN=comlad")
    key = load_key(file)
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
    """Sign NAME.csr for `holder` (--for), and write the certificate and the CA's to NAME.crt."""
    require(bool(holder), "--for", holder, "must be device IDs, server or watcher", code="missing")
    identity = {"server": SERVER, "watcher": WATCHER}.get(holder)
    identity = identity or PeerIdentity.of_devices(parse_ids("--for", holder))
    key = _read_request(file)
    now = datetime.now(UTC)
    _check_fingerprint(f"the key in {file}", _x509.fingerprint(key), fingerprint)
    if (out := file.with_suffix(".crt")).exists() and b"PRIVATE KEY" in out.read_bytes():
        raise _refused(out, "contains a private key; rename the request", "--sign", "exists")
    revoked = revocations(directory, now)
    known = list(issued(directory))
    for earlier in (each for each in known if each.public_key() == key):
        if (is_revoked := earlier.serial_number in revoked) or identity_of(earlier) != identity:
            problem = f"has {'a revoked' if is_revoked else 'the'} key of {identity_of(earlier)}; "
            raise _refused(file, problem + "run --request in a new directory", "--sign", "conflict")
    others = (each for each in valid(known, revoked) if each.public_key() != key)
    rivals = [each for each in others if identity_of(each).overlaps(identity)]
    if rivals and not replace and identity != WATCHER:  # there may be several watchers
        problem = f"a different key has a valid certificate for {identity_of(rivals[0])}"
        raise ConfigError(f"{problem}; add --replace to revoke it", key="--for", code="exists")
    authority = open_authority(directory, now, days)
    certificate = _x509.issue_certificate(authority, key, identity, now, timedelta(days=days))
    # Record it first: a certificate that the CA does not know cannot be revoked.
    (signed := directory / "signed").mkdir(mode=0o700, exist_ok=True)
    write_key_file(signed / f"{certificate.serial_number:x}.pem", to_pem(certificate))
    revocations(directory, now, [each.serial_number for each in rivals if replace])
    crl = (directory / "crl.pem").read_bytes() if identity == SERVER else b""
    with writing(out, "--sign"):
        write_key_file(out, to_pem(certificate) + to_pem(authority.certificate) + crl)
    return certificate


def install_certificate(directory: Path, file: Path, expected: str | None) -> x509.Certificate:
    """Check and install the output of `sign_request`; `expected` is the CA's fingerprint."""
    data = read_file(file)
    ca_file = directory / "ca.pem"
    key_file = directory / "key.pem"
    try:
        certificate, ca = x509.load_pem_x509_certificates(data)
        for each in (certificate, ca):
            each.verify_directly_issued_by(ca)
        crl = x509.load_pem_x509_crl(data) if identity_of(certificate) == SERVER else None
    except Exception as error:  # cryptography raises many types for invalid files
        problem = "is damaged, or was not written by comlad keys --sign"
        raise _refused(file, problem, "--install", "unreadable") from error
    _check_fingerprint(f"the CA in {file}", fingerprint(ca.public_key()), expected)
    if ca_file.exists() and _x509.load_certificate(ca_file).public_key() != ca.public_key():
        problem = f"is from a different CA than {ca_file}; run --request in a new directory"
        raise _refused(file, problem, "--install", "conflict")
    if load_key(key_file).public_key() != certificate.public_key():
        raise _refused(file, f"is for a different key than {key_file}", "--install", "mismatch")
    check_dates(Keys(directory, to_pem(ca), to_pem(certificate), b""))
    key_file.chmod(0o600)
    if crl is not None and not (directory / "crl.pem").exists():  # an existing list may be newer
        write_key_file(directory / "crl.pem", to_pem(crl))
    write_key_file(ca_file, to_pem(ca))
    write_key_file(directory / "cert.pem", to_pem(certificate))
    return certificate


def _read_request(file: Path) -> _x509.PublicKey:
    """Return the public key of a PEM request, after checking its type and signature."""
    data = read_file(file)
    try:
        key = (request := x509.load_pem_x509_csr(data)).public_key()
    except Exception as error:  # cryptography raises many types for invalid files
        problem = "is not a certificate signing request in PEM format with an EC or RSA key"
        raise _refused(file, problem, "--sign", "unreadable") from error
    # gRPC's TLS cannot use P-521, secp256k1, Ed25519 or RSA-PSS keys. An RSA-PSS key loads as
    # plain RSA, and differs only in its encoding.
    if isinstance(key, rsa.RSAPublicKey):
        is_usable = 2048 <= key.key_size <= 4096 and key.public_numbers().e == 65537
    else:
        is_usable = isinstance(key, ec.EllipticCurvePublicKey) and key.curve.name in _CURVES
    if not is_usable or _x509.to_der(key) not in request.tbs_certrequest_bytes:
        problem = "has a weak or unsupported key; use P-256, P-384 or RSA (2048-4096 bits, e=65537)"
        raise _refused(file, problem, "--sign", "wrong-type")
    if not request.is_signature_valid:
        raise _refused(file, "has no valid SHA-2 signature; create it again", "--sign", "mismatch")
    return key


def _check_fingerprint(name: str, found: str, expected: str | None) -> None:
    if expected is not None and expected.replace(":", "").lower() != found:
        message = f"{name} has the fingerprint {found}, not {expected}; ask for the file again"
        raise ConfigError(message, key="--fingerprint", code="mismatch")


def _refused(file: Path, problem: str, option: str, code: ErrorCode) -> ConfigError:
    return ConfigError(f"{file} {problem}", key=option, code=code)
