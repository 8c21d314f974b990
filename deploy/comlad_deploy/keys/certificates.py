"""Issue, encode and load X.509 certificates, private keys and revocation lists."""

import hashlib
from datetime import datetime, timedelta
from pathlib import Path
from typing import NamedTuple

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.asymmetric.types import CertificatePublicKeyTypes
from cryptography.hazmat.primitives.serialization import PublicFormat
from cryptography.x509.oid import ExtendedKeyUsageOID

from comlad.config.checks import unreadable_file_error
from comlad.errors import ConfigError
from comlad.system.files import exists
from comlad.system.invitations import deadline_attribute
from comlad.system.tls import SERVER_NAME, PeerIdentity
from comlad_server.network.security.key_files import SERIAL_RANDOM_BITS, RevocationList

# Certificates become valid this long before they are issued, so that hosts whose clock is behind
# accept them.
_CLOCK_SKEW_MARGIN = timedelta(hours=1)
# A serial number starts with this many hex digits of the key's fingerprint, followed by random
# bits. Together they fit in the 20 bytes that RFC 5280 allows.
_KEY_ID_DIGITS = 19

PublicKey = CertificatePublicKeyTypes
PrivateKey = ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey
Request = x509.CertificateSigningRequest


class Authority(NamedTuple):
    """The private key and the self-signed certificate of a certificate authority (CA)."""

    key: PrivateKey
    certificate: x509.Certificate


def new_key() -> PrivateKey:
    return ec.generate_private_key(ec.SECP256R1())


def issue_authority(key: PrivateKey, now: datetime, validity: timedelta) -> x509.Certificate:
    """Issue the CA's self-signed certificate.

    Its name depends only on the key, so the original and renewed certificates are interchangeable.
    """
    identifier = x509.SubjectKeyIdentifier.from_public_key(key.public_key())
    name = x509.Name.from_rfc4514_string(f"CN=comlad authority {identifier.digest.hex()[:16]}")
    builder = _certificate_builder(name, key.public_key(), now, validity, is_ca=True)
    return builder.issuer_name(name).sign(key, hashes.SHA256())


def issue_certificate(
    authority: Authority,
    key: PublicKey,
    identity: PeerIdentity,
    now: datetime,
    validity: timedelta,
    *,
    accept_by: datetime | None = None,
) -> x509.Certificate:
    """Issue a TLS server or client certificate that expires no later than the CA certificate.

    With `accept_by`, it belongs to an invitation that a machine must accept before that time.
    """
    names: list[x509.GeneralName] = [x509.UniformResourceIdentifier(identity.uri)]
    purpose = ExtendedKeyUsageOID.CLIENT_AUTH
    if identity.role == "server":
        names.append(x509.DNSName(SERVER_NAME))
        purpose = ExtendedKeyUsageOID.SERVER_AUTH

    signer = authority.certificate
    validity = min(validity, signer.not_valid_after_utc - now)
    subject = x509.Name.from_rfc4514_string(f"CN=comlad {identity.role}")
    if accept_by is not None:
        subject = x509.Name([*subject, deadline_attribute(int(accept_by.timestamp()))])
    return (
        _certificate_builder(subject, key, now, validity, is_ca=False)
        .issuer_name(signer.subject)
        .add_extension(x509.ExtendedKeyUsage([purpose]), critical=False)
        .add_extension(x509.SubjectAlternativeName(names), critical=False)
        .add_extension(_key_identifier(signer), critical=False)
        .sign(authority.key, hashes.SHA256())
    )


def issue_revocation_list(
    authority: Authority, revocations: RevocationList, now: datetime
) -> x509.CertificateRevocationList:
    """Issue a certificate revocation list, valid for as long as the CA certificate."""
    signer = authority.certificate
    builder = (
        x509.CertificateRevocationListBuilder()
        .issuer_name(signer.subject)
        .last_update(now)
        .next_update(max(signer.not_valid_after_utc, now + timedelta(days=1)))
        .add_extension(x509.CRLNumber(revocations.number), critical=False)
        .add_extension(_key_identifier(signer), critical=False)
    )
    for number, date in revocations.dates_by_serial.items():
        revoked = x509.RevokedCertificateBuilder().serial_number(number).revocation_date(date)
        if number in revocations.superseded:
            reason = x509.CRLReason(x509.ReasonFlags.superseded)
            revoked = revoked.add_extension(reason, critical=False)
        builder = builder.add_revoked_certificate(revoked.build())
    return builder.sign(authority.key, hashes.SHA256())


def fingerprint(key: PublicKey) -> str:
    """The SHA-256 digest of a public key, which stays the same when its certificate is renewed."""
    return hashlib.sha256(to_der(key)).hexdigest()


def to_der(key: PublicKey) -> bytes:
    return key.public_bytes(serialization.Encoding.DER, PublicFormat.SubjectPublicKeyInfo)


def to_pem(item: x509.Certificate | x509.CertificateRevocationList | Request | PrivateKey) -> bytes:
    """Encode as PEM. Private keys are not encrypted."""
    pem = serialization.Encoding.PEM
    pkcs8 = serialization.PrivateFormat.PKCS8
    if isinstance(item, PrivateKey):
        return item.private_bytes(pem, pkcs8, serialization.NoEncryption())
    return item.public_bytes(pem)


def load_authority(directory: Path) -> Authority:
    """Load ca.key and ca.pem; raises ConfigError if they are invalid or do not match."""
    file = directory / "ca.pem"
    key_file = directory / "ca.key"
    if not exists(file) and not exists(key_file):
        fix = f"pass the CA's directory, or create a CA with comlad keys {directory} --init"
        raise ConfigError(f"{key_file} does not exist; {fix}", code="unreadable")

    authority = Authority(load_key(key_file), load_certificate(file))
    if authority.certificate.public_key() != authority.key.public_key():
        raise ConfigError(f"{key_file} is not the private key of {file}", code="mismatch")
    return authority


def load_certificate(path: Path) -> x509.Certificate:
    try:
        return x509.load_pem_x509_certificate(path.read_bytes())
    except (OSError, ValueError) as error:
        raise unreadable_file_error(path, error) from error


def load_key(path: Path) -> PrivateKey:
    try:
        key = serialization.load_pem_private_key(path.read_bytes(), None)
    except (OSError, ValueError, TypeError) as error:
        raise unreadable_file_error(path, error) from error
    if not isinstance(key, PrivateKey):
        raise ConfigError(f"{path} is not an EC or RSA private key", code="wrong-type")
    return key


def _certificate_builder(
    subject: x509.Name, key: PublicKey, now: datetime, validity: timedelta, *, is_ca: bool
) -> x509.CertificateBuilder:
    key_id = int(fingerprint(key)[:_KEY_ID_DIGITS], 16)
    random_bits = x509.random_serial_number() % 2**SERIAL_RANDOM_BITS
    serial_number = (key_id << SERIAL_RANDOM_BITS) | random_bits
    usage = x509.KeyUsage(
        digital_signature=not is_ca,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        key_cert_sign=is_ca,
        crl_sign=is_ca,
        encipher_only=False,
        decipher_only=False,
    )
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .public_key(key)
        .serial_number(serial_number)
        .not_valid_before(now - _CLOCK_SKEW_MARGIN)
        .not_valid_after(now + validity)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key), critical=False)
        .add_extension(
            x509.BasicConstraints(ca=is_ca, path_length=0 if is_ca else None), critical=True
        )
        .add_extension(usage, critical=True)
    )


def _key_identifier(signer: x509.Certificate) -> x509.AuthorityKeyIdentifier:
    identifier = signer.extensions.get_extension_for_class(x509.SubjectKeyIdentifier).value
    return x509.AuthorityKeyIdentifier.from_issuer_subject_key_identifier(identifier)
