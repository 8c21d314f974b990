"""The TLS certificates that `comlad keys` creates, and the identity that each one proves.

`comlad keys` writes these files to its output directory DIR:

    DIR/ca.pem, DIR/ca.key            the certificate authority (CA); only the command reads ca.key
    DIR/crl.pem, DIR/replaced.pem     revoked certificates, and superseded certificates
    DIR/signed/                       certificates of invitations and of signing requests
    DIR/devices-5-6.invitation        the --invitation file of a guest
    DIR/server/{ca,cert,key,crl}.pem  the --keys directory of the server
    DIR/server/caught/                certificates revoked after a failed audit
    DIR/server/accepted/              the machines that have accepted invitations
    DIR/device-0/                     the --keys directory of one device
    DIR/devices-1-4/                  the --keys directory of a host with several devices
    DIR/watcher/                      the --keys directory of `comlad watch`

The identity is a URI in the certificate's subject alternative names: urn:comlad:server,
urn:comlad:watcher, or urn:comlad:devices:0-4,7.
"""

from codecs import BOM_UTF8
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Literal

from comlad.config.arguments import format_ranges, id_ranges, parse_ranges
from comlad.config.checks import (
    error_context,
    invalid_value_error,
    read_file,
    unreadable_file_error,
)
from comlad.errors import ConfigError, inflected
from comlad.system.files import exists
from comlad.system.printable import printable

# The DNS name in the server's certificate. Devices verify this name instead of the address they
# connect to, so the certificate is valid at any address.
SERVER_NAME = "comlad-server"

# A key directory that was unpacked from an invitation also contains this file.
MACHINE_SECRET_FILE = "machine-secret"

# Warnings start 14 days before a certificate expires.
EXPIRY_WARNING_S = 14 * 86400

_URI_PREFIX = "urn:comlad:"
_DEVICES_PREFIX = "devices:"
# Messages truncate a list of device IDs that has more characters than this.
_MAX_IDS_LENGTH = 60


@dataclass(frozen=True, slots=True)
class PeerIdentity:
    """The holder of a certificate.

    Attributes:
        role: The kind of program that may use the certificate.
        ranges: The device IDs as ascending, disjoint ranges. It is empty for the other two roles.
    """

    role: Literal["server", "devices", "watcher"]
    ranges: tuple[range, ...] = ()

    @classmethod
    def of_devices(cls, ids: Iterable[int]) -> PeerIdentity:
        """Return the identity of a host that runs the devices with these distinct IDs."""
        return cls("devices", id_ranges(ids))

    @property
    def uri(self) -> str:
        """The subject alternative name, such as "urn:comlad:devices:0-4,7"."""
        if self.role != "devices":
            return _URI_PREFIX + self.role
        return _URI_PREFIX + _DEVICES_PREFIX + format_ranges(self.ranges)

    @property
    def directory(self) -> str:
        """The name of the certificate's directory: "server", "device-3" or "devices-0-4,7"."""
        if self.role != "devices":
            return self.role
        return f"{inflected('device', self.count)}-{format_ranges(self.ranges)}"

    @property
    def count(self) -> int:
        """The number of devices; 0 for the server and the watcher."""
        return sum(len(ids) for ids in self.ranges)

    def covers(self, other: PeerIdentity) -> bool:
        """Return True if this identity has the role and all the devices of `other`."""
        if self.role != other.role:
            return False
        return all(
            any(needed.start in ids and needed[-1] in ids for ids in self.ranges)
            for needed in other.ranges
        )

    def overlaps(self, other: PeerIdentity) -> bool:
        """Return True if both identities have the same role and, for devices, share an ID."""
        if self.role != other.role:
            return False
        if self.role != "devices":
            return True
        for ours in self.ranges:
            for theirs in other.ranges:
                if ours.start < theirs.stop and theirs.start < ours.stop:
                    return True
        return False

    def __contains__(self, device: int) -> bool:
        return any(device in ids for ids in self.ranges)

    def __str__(self) -> str:
        if self.role != "devices":
            return f"the {self.role}"
        ids = printable(format_ranges(self.ranges), _MAX_IDS_LENGTH)
        return f"{inflected('device', self.count)} {ids}"


SERVER_IDENTITY = PeerIdentity("server")
WATCHER_IDENTITY = PeerIdentity("watcher")


def parse_identity(uri: str) -> PeerIdentity:
    """Parse the URI in a certificate; raises ConfigError if it is not a comlad identity."""
    for identity in (SERVER_IDENTITY, WATCHER_IDENTITY):
        if uri == identity.uri:
            return identity
    prefix = _URI_PREFIX + _DEVICES_PREFIX
    if not uri.startswith(prefix):
        requirement = f"must be {prefix}IDS, {SERVER_IDENTITY.uri} or {WATCHER_IDENTITY.uri}"
        raise invalid_value_error("name", uri[:100], requirement)  # the URI is untrusted
    ranges = parse_ranges("name", uri.removeprefix(prefix))
    return PeerIdentity("devices", tuple(sorted(ranges, key=lambda ids: ids.start)))


@dataclass(frozen=True, slots=True)
class TlsCredentials:
    """The PEM files of a TLS peer: the CA's certificate, and the peer's certificate and key."""

    directory: Path
    ca: bytes = field(repr=False)
    certificate: bytes = field(repr=False)
    key: bytes = field(repr=False)
    machine_secret: str | None = field(default=None, repr=False)  # only for an invitation


def read_keys(directory: Path, identity: PeerIdentity | None = None) -> TlsCredentials:
    """Read a peer's credentials from a --keys directory.

    Args:
        directory: A directory that contains cert.pem, or the output directory of `comlad keys`.
        identity: The identity whose subdirectory is read if `directory` has no cert.pem. If it is
            None, exactly one subdirectory must have a device certificate.

    Raises:
        ConfigError: No subdirectory matches, the choice is ambiguous, or a file is unreadable.
    """
    with error_context("--keys"):
        try:  # the directory may belong to a different user
            has_certificate = exists(directory / "cert.pem")
            source = directory if has_certificate else _find_subdirectory(directory, identity)
        except OSError as error:
            raise unreadable_file_error(directory, error) from error

        return TlsCredentials(
            directory=source,
            ca=_read_pem(source / "ca.pem"),
            certificate=_read_pem(source / "cert.pem"),
            key=_read_pem(source / "key.pem"),
            machine_secret=_read_machine_secret(source / MACHINE_SECRET_FILE),
        )


def key_directories(directory: Path) -> dict[str, PeerIdentity]:
    """Map the name of each certificate subdirectory to the identity that the name denotes."""
    directories = {}
    for entry in directory.iterdir():
        # Turn a name such as "devices-0-4" or "server" into the end of an identity's URI.
        role, _, ids = entry.name.partition("-")
        name = _DEVICES_PREFIX + ids if ids else role
        with suppress(ConfigError):  # the entry is not a certificate directory
            identity = parse_identity(_URI_PREFIX + name)
            if identity.directory == entry.name:
                directories[entry.name] = identity
    return directories


def _find_subdirectory(directory: Path, identity: PeerIdentity | None) -> Path:
    """Find the subdirectory whose certificate covers `identity`, preferring the fewest devices."""
    directories = key_directories(directory)

    if identity is None:
        matches = [name for name, holder in directories.items() if holder.role == "devices"]
        if len(matches) > 1:
            message = f"{directory} has {len(matches)} device certificates; choose with --device"
            raise ConfigError(message, key="--device", code="missing")
    else:
        matches = [name for name, holder in directories.items() if holder.covers(identity)]
        matches.sort(key=lambda name: directories[name].count)
    if not matches:
        names = ", ".join(sorted(directories)[:10]) or "none"
        wanted = "a device" if identity is None else str(identity)
        message = f"{directory} has no cert.pem, and no certificate for {wanted} (found: {names})"
        fix = "create or install one with comlad keys, as in docs/guides/multi-host.md"
        raise ConfigError(f"{message}; {fix}", code="missing")
    return directory / matches[0]


def _read_machine_secret(path: Path) -> str | None:
    if not exists(path):
        return None
    secret = read_file(path).strip()
    if not secret.isalnum():
        message = f"{path} is damaged; ask the server's operator for a new invitation"
        raise ConfigError(message, code="unreadable")
    return secret.decode()


def _read_pem(path: Path) -> bytes:
    data = read_file(path)
    if b"-----BEGIN " not in data:
        message = f"{path} is not a PEM file; create it with comlad keys"
        raise ConfigError(message, code="unreadable")
    return data.removeprefix(BOM_UTF8)  # Notepad may add it, and gRPC would find no certificate
