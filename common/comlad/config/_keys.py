"""The TLS certificates that `comlad keys` creates, and the identity that each one proves.

DIR/ca.pem, DIR/ca.key            the CA; only `comlad keys` reads ca.key
DIR/crl.pem, DIR/replaced.pem     revoked certificates, and superseded ones
DIR/signed/                       certificates for keys that hosts created themselves
DIR/server/{ca,cert,key,crl}.pem  for --keys of the server
DIR/server/caught/                certificates revoked after a failed audit
DIR/device-0/...                  for one device; DIR/devices-1-4/ for a host with several
DIR/watcher/...                   for --keys of comlad watch

The identity is a URI in the certificate's subject alternative names: urn:comlad:server,
urn:comlad:watcher, or urn:comlad:devices:0-4,7.
"""

from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Literal

from comlad.config._arguments import parse_ranges, write_ids
from comlad.config._checks import error_context, invalid, read_file, unreadable
from comlad.errors import ConfigError

# The DNS name in the server's certificate. Devices verify this name instead of the address they
# connect to, so the certificate is valid at any address.
SERVER_NAME = "comlad-server"

# Warnings start 14 days before a certificate expires.
EXPIRY_WARNING_S = 14 * 86400

_PREFIX = "urn:comlad:"
_DEVICES = "devices:"


@dataclass(frozen=True, slots=True)
class PeerIdentity:
    """The holder of a certificate. With the role "devices", `ranges` has the sorted IDs."""

    role: Literal["server", "devices", "watcher"]
    ranges: tuple[range, ...] = ()

    @classmethod
    def of_devices(cls, ids: Iterable[int]) -> "PeerIdentity":
        return cls("devices", parse_ranges("devices", write_ids(ids)))

    @property
    def uri(self) -> str:
        return _PREFIX + (_DEVICES + self._ids() if self.role == "devices" else self.role)

    @property
    def directory(self) -> str:
        """The name of the certificate's directory: "server", "device-3" or "devices-0-4,7"."""
        if self.role != "devices":
            return self.role
        return f"{'device' if self.count == 1 else 'devices'}-{self._ids()}"

    @property
    def count(self) -> int:
        return sum(map(len, self.ranges))

    def covers(self, other: "PeerIdentity") -> bool:
        """Return True if this identity has the role and all the devices of `other`."""
        return self.role == other.role and all(
            any(ids.start in own and ids[-1] in own for own in self.ranges) for ids in other.ranges
        )

    def overlaps(self, other: "PeerIdentity") -> bool:
        """Return True if both identities have the same role and, for devices, share an ID."""
        shared = (a.start < b.stop and b.start < a.stop for a in self.ranges for b in other.ranges)
        return self.role == other.role and (self.role != "devices" or any(shared))

    def __contains__(self, device: int) -> bool:
        return any(device in ids for ids in self.ranges)

    def __str__(self) -> str:
        if self.role != "devices":
            return f"the {self.role}"
        ids = self._ids()
        ids = ids if len(ids) <= 60 else ids[:60].rpartition(",")[0] + " and more"
        return f"{'device' if self.count == 1 else 'devices'} {ids}"

    def _ids(self) -> str:
        return ",".join(f"{r[0]}-{r[-1]}" if len(r) > 1 else str(r[0]) for r in self.ranges)


SERVER = PeerIdentity("server")
WATCHER = PeerIdentity("watcher")


def parse_identity(uri: str) -> PeerIdentity:
    """Parse the URI in a certificate; raises ConfigError if it is not a comlad identity."""
    for identity in (SERVER, WATCHER):
        if uri == identity.uri:
            return identity
    prefix = _PREFIX + _DEVICES
    if not uri.startswith(prefix):
        raise invalid("name", uri[:100], f"must be {prefix}IDS, {SERVER.uri} or {WATCHER.uri}")
    ranges = parse_ranges("name", uri.removeprefix(prefix))
    return PeerIdentity("devices", tuple(sorted(ranges, key=lambda ids: ids.start)))


@dataclass(frozen=True, slots=True)
class Keys:
    """The PEM credentials of a TLS peer: the CA's certificate, its own, and its private key."""

    directory: Path
    ca: bytes = field(repr=False)
    certificate: bytes = field(repr=False)
    key: bytes = field(repr=False)


def read_keys(directory: Path, identity: PeerIdentity | None = None) -> Keys:
    """Read the credentials in a --keys directory, or in its subdirectory that covers `identity`.

    Without an identity, the directory must contain exactly one device certificate.
    """
    with error_context("--keys"):
        try:  # the directory may belong to a different user
            own = directory if (directory / "cert.pem").exists() else _find(directory, identity)
        except OSError as error:
            raise unreadable(directory, error) from error
        return Keys(own, *(_read(own / name) for name in ("ca.pem", "cert.pem", "key.pem")))


def key_directories(directory: Path) -> dict[str, PeerIdentity]:
    """The identity of each certificate subdirectory, derived from its name."""
    directories = {}
    for entry in directory.iterdir():
        role, _, ids = entry.name.partition("-")
        with suppress(ConfigError):
            identity = parse_identity(_PREFIX + (_DEVICES + ids if ids else role))
            if identity.directory == entry.name:
                directories[entry.name] = identity
    return directories


def _find(directory: Path, identity: PeerIdentity | None) -> Path:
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
        message = f"{directory} has no certificate for {wanted} (found: {names})"
        raise ConfigError(f"{message}; create one with comlad keys", code="missing")
    return directory / matches[0]


def _read(path: Path) -> bytes:
    if b"-----BEGIN " not in (data := read_file(path)):
        message = f"{path} is not a PEM file; create it with comlad keys"
        raise ConfigError(message, code="unreadable")
    return data
