"""The keys of a host's device processes. They are created on the host, and never leave it."""

from collections.abc import Sequence
from pathlib import Path

from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
    PublicFormat,
)


def create_keys(directory: Path, count: int) -> list[bytes]:
    """Create a key for each process in a private directory, and return the public keys."""
    public_keys = []
    for index in range(count):
        key = ec.generate_private_key(ec.SECP256R1())
        file = directory / f"keys/{index}/key.pem"
        file.parent.mkdir(mode=0o700, parents=True)
        file.touch(mode=0o600)
        file.write_bytes(key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))

        point = key.public_key().public_bytes(Encoding.X962, PublicFormat.CompressedPoint)
        public_keys.append(point)
    return public_keys


def save_certificates(directory: Path, ca: bytes, certificates: Sequence[bytes]) -> None:
    for index, certificate in enumerate(certificates):
        (directory / f"keys/{index}/ca.pem").write_bytes(ca)
        (directory / f"keys/{index}/cert.pem").write_bytes(certificate)
