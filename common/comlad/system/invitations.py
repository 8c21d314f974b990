"""The invitation: one file with the server's address, and a key for the devices of one machine.

`comlad keys --invite` writes the file, and a device unpacks it. The certificate in it carries a
deadline, which the CA has signed. That deadline also tells the server to bind the key to the first
machine that uses it.

The file is meant to pass through mail programs. Its reader therefore ignores every character
outside the base64 alphabet, such as line breaks and quotation marks, and verifies a checksum.
"""

import hashlib
import re
import textwrap
from base64 import b64decode, b64encode
from dataclasses import dataclass, field
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives.serialization import load_pem_private_key

from comlad.config.arguments import check_address, split_address
from comlad.config.checks import require, unreadable_file_error
from comlad.errors import ConfigError
from comlad.system.certificates import identity_of
from comlad.system.tls import PeerIdentity

_NOTE = """\
This invitation is a SECRET: it contains a private key, and the first machine that uses it can
act as {identity}. To accept it, save it as a file and run:

    comlad-device --invitation FILE
"""
_BEGIN = "-----BEGIN COMLAD INVITATION-----"
_END = "-----END COMLAD INVITATION-----"
_NOT_BASE64 = re.compile(rb"[^A-Za-z0-9+/]")
_LINE_LENGTH = 64
_SEPARATOR = b"\0"
_CHECKSUM_BYTES = 8
# An invitation has about 3 kB. The rest is room for a mail thread around it.
_MAX_FILE_BYTES = 2**20

# The organizational unit in the certificate's subject is this prefix and a Unix time.
_DEADLINE_PREFIX = "invitation until "
_HOST = re.compile(r"[A-Za-z0-9_.:%-]{1,253}")
_WILDCARD_HOSTS = ("0.0.0.0", "::")


@dataclass(frozen=True, slots=True)
class Invitation:
    """The server's HOST:PORT, and the contents of ca.pem, cert.pem and key.pem."""

    server: str
    ca: bytes = field(repr=False)
    certificate: bytes = field(repr=False)
    key: bytes = field(repr=False)

    @property
    def identity(self) -> PeerIdentity:
        """The devices that the certificate names."""
        return identity_of(x509.load_pem_x509_certificate(self.certificate))


def format_invitation(invitation: Invitation) -> str:
    """Return the text of an invitation file."""
    parts = [invitation.server.encode(), invitation.ca, invitation.certificate, invitation.key]
    payload = _SEPARATOR.join(parts)
    encoded = b64encode(_checksum(payload) + payload).decode().rstrip("=")

    note = _NOTE.format(identity=invitation.identity)
    lines = [note, _BEGIN, *textwrap.wrap(encoded, _LINE_LENGTH), _END]
    return "\n".join(lines) + "\n"


def read_invitation(path: Path) -> Invitation:
    """Read and check an invitation file, which is untrusted. This does not check its dates.

    Raises:
        ConfigError: The file is unreadable or damaged, or does not contain exactly one invitation.
    """
    try:
        with path.open("rb") as file:
            text = file.read(_MAX_FILE_BYTES)
    except OSError as error:
        raise unreadable_file_error(path, error) from error

    blocks = _find_blocks(text)
    if len(blocks) > 1:
        message = f"{path} contains {len(blocks)} invitations; delete all but the newest one"
        raise ConfigError(message, key="--invitation", code="conflict")

    try:
        (block,) = blocks
        server, ca, certificate, key = _decode(block).split(_SEPARATOR)
        invitation = Invitation(server.decode("ascii"), ca=ca, certificate=certificate, key=key)
        _check_contents(invitation)
    except Exception as error:  # cryptography raises many types for invalid data
        message = (
            f"{path} is not a complete, undamaged invitation from comlad keys --invite; ask the "
            "server's operator to send the invitation as an attachment"
        )
        raise ConfigError(message, key="--invitation", code="unreadable") from error
    return invitation


def check_server_address(address: str) -> None:
    """Raise ConfigError unless the address is a HOST:PORT to which a device can connect."""
    check_address("--server", address)
    host, port = split_address(address)
    is_host = _HOST.fullmatch(host) is not None and host not in _WILDCARD_HOSTS
    requirement = "must be the address at which the guest reaches the server"
    hint = "pass its host name or IP address and its port, as in server.example.org:5757"
    require(is_host and port != 0, "--server", address, requirement, hint)


def deadline_attribute(deadline: int) -> x509.NameAttribute[str]:
    """The part of a certificate's subject that `acceptance_deadline` reads."""
    return x509.NameAttribute(
        x509.NameOID.ORGANIZATIONAL_UNIT_NAME, _DEADLINE_PREFIX + str(deadline)
    )


def acceptance_deadline(certificate: x509.Certificate) -> int | None:
    """The Unix time at which an unused invitation expires; None for any other certificate."""
    for unit in certificate.subject.get_attributes_for_oid(x509.NameOID.ORGANIZATIONAL_UNIT_NAME):
        text = str(unit.value)
        if text.startswith(_DEADLINE_PREFIX):
            return int(text.removeprefix(_DEADLINE_PREFIX))
    return None


def _find_blocks(text: bytes) -> set[bytes]:
    """The distinct base64 texts between two marker lines; empty if an end marker is missing."""
    begin = _NOT_BASE64.sub(b"", _BEGIN.encode())
    end = _NOT_BASE64.sub(b"", _END.encode())
    _, *sections = _NOT_BASE64.sub(b"", text).split(begin)
    if not all(end in section for section in sections):
        return set()
    return {section.partition(end)[0] for section in sections}


def _decode(block: bytes) -> bytes:
    """Return the payload of a block; raises ValueError if it is damaged."""
    padding = b"=" * (-len(block) % 4)
    data = b64decode(block + padding)
    payload = data[_CHECKSUM_BYTES:]
    if data[:_CHECKSUM_BYTES] != _checksum(payload):
        raise ValueError("the checksum does not match")
    return payload


def _check_contents(invitation: Invitation) -> None:
    """Raise an exception unless the parts are valid and belong together."""
    check_server_address(invitation.server)
    certificate = x509.load_pem_x509_certificate(invitation.certificate)
    certificate.verify_directly_issued_by(x509.load_pem_x509_certificate(invitation.ca))
    if load_pem_private_key(invitation.key, None).public_key() != certificate.public_key():
        raise ValueError("the key does not match the certificate")
    if invitation.identity.role != "devices" or acceptance_deadline(certificate) is None:
        raise ValueError("the certificate is not that of an invited device")


def _checksum(payload: bytes) -> bytes:
    return hashlib.sha256(payload).digest()[:_CHECKSUM_BYTES]
