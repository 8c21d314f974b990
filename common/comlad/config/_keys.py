"""The TLS keys that `comlad keys` makes, and the identity in each certificate.

DIR/ca.pem, DIR/ca.key            the CA; only `comlad keys` reads ca.key
DIR/crl.pem, DIR/replaced.pem     revoked certificates, and those that newer ones have replaced
DIR/server/{ca,cert,key,crl}.pem  for --keys of the server
DIR/server/caught/                keys that the server has revoked after an audit
DIR/device-0/...                  of one device; DIR/devices-1-4/ of a host with several
DIR/watcher/...                   for --keys of comlad watch

A certificate carries an identity as a URI among its subject's alternative names:

    urn:comlad:server
    urn:comlad:devices:0-4,7
    urn:comlad:watcher
"""

from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Literal

from comlad.config._arguments import parse_ranges, write_ids
from comlad.config._checks import unreadable
from comlad.errors import ConfigError

# The DNS name in the server's certificate. Devices check this name and not the address that they
# dial, so that one key is valid at every address.
SERVER_NAME = "comlad-server"

# Warnings begin so many seconds before a certificate expires: 14 days.
EXPIRY_WARNING_S = 14 * 86400

_PREFIX = "urn:comlad:"
_DEVICES = "devices:"


@dataclass(frozen=True, slots=True)
class Identity:
    """The holder of a certificate.

    Args:
        role: Determines what the holder may do.
        ranges: The ids of its devices, ascending; empty for other roles.
    """

    role: Literal["server", "devices", "watcher"]
    ranges: tuple[range, ...] = ()

    @classmethod
    def of_devices(cls, ids: Iterable[int]) -> "Identity":
        """The identity of a host with these devices."""
        return cls("devices", parse_ranges("devices", write_ids(ids)))

    @property
    def uri(self) -> str:
        """The URI in the certificate."""
        return _PREFIX + (_DEVICES + self._ids() if self.role == "devices" else self.role)

    @property
    def directory(self) -> str:
        """The name of the key's directory: "server", "device-3" or "devices-0-4,7"."""
        if self.role != "devices":
            return self.role
        return f"{'device' if self.count == 1 else 'devices'}-{self._ids()}"

    @property
    def count(self) -> int:
        """The number of devices."""
        return sum(map(len, self.ranges))

    def covers(self, other: "Identity") -> bool:
        """Whether this has the role and all devices of the other."""
        return self.role == other.role and all(
            any(ids.start in own and ids[-1] in own for own in self.ranges) for ids in other.ranges
        )

    def __contains__(self, device: int) -> bool:
        return any(device in ids for ids in self.ranges)

    def __str__(self) -> str:
        if self.role != "devices":
            return f"the {self.role}"
        ids = self._ids()
        ids = ids if len(ids) <= 60 else ids[:60].rpartition(",")[0] + " and more"
        return f"{'device' if self.count == 1 else 'devices'} {ids}"

    def _ids(self) -> str:
        return ",".join(
            str(ids.start) if len(ids) == 1 else f"{ids.start}-{ids.stop - 1}"
            for ids in self.ranges
        )


SERVER, WATCHER = Identity("server"), Identity("watcher")


def parse_identity(uri: str) -> Identity:
    """Parse the URI of a certificate.

    Raises:
        ConfigError: The URI is not of one of the three forms.
    """
    for identity in (SERVER, WATCHER):
        if uri == identity.uri:
            return identity
    prefix = _PREFIX + _DEVICES
    if not uri.startswith(prefix):
        raise ConfigError(f"name {uri[:100]!r}: must be {prefix}IDS, {SERVER.uri} or {WATCHER.uri}")
    ranges = parse_ranges("name", uri.removeprefix(prefix))
    return Identity("devices", tuple(sorted(ranges, key=lambda ids: ids.start)))


@dataclass(frozen=True, slots=True)
class Keys:
    """The credentials of one end of a TLS connection, as PEM.

    Args:
        ca: The certificate of the cluster's CA.
        certificate: This end's certificate; `key` is its private key.
    """

    directory: Path
    ca: bytes = field(repr=False)
    certificate: bytes = field(repr=False)
    key: bytes = field(repr=False)


def read_keys(directory: Path, identity: Identity | None = None) -> Keys:
    """Read the keys in a directory, or in its subdirectory for an identity.

    Args:
        directory: The value of --keys.
        identity: Whose keys to choose; for devices a key of more devices will do. None: the
            devices' key, if there is only one.

    Raises:
        ConfigError: There are no such keys, or they cannot be read.
    """
    try:  # the directory may belong to another user
        own = directory if (directory / "cert.pem").exists() else _find(directory, identity)
    except OSError as error:
        raise unreadable(f"--keys {directory}", error) from error
    return Keys(own, *(_read(own / name) for name in ("ca.pem", "cert.pem", "key.pem")))


def key_directories(directory: Path) -> dict[str, Identity]:
    """The identities of the subdirectories that are named like a key's directory."""
    directories = {}
    for entry in directory.iterdir():
        role, _, ids = entry.name.partition("-")
        with suppress(ConfigError):
            identity = parse_identity(_PREFIX + (_DEVICES + ids if ids else role))
            if identity.directory == entry.name:
                directories[entry.name] = identity
    return directories


def _find(directory: Path, identity: Identity | None) -> Path:
    directories = key_directories(directory)
    if identity is None:
        fitting = [name for name, holder in directories.items() if holder.role == "devices"]
        if len(fitting) > 1:
            raise ConfigError(f"--keys {directory}: has {len(fitting)} devices' keys; say --device")
    else:
        fitting = [name for name, holder in directories.items() if holder.covers(identity)]
        fitting.sort(key=lambda name: directories[name].count)
    if not fitting:
        names = ", ".join(sorted(directories)[:10]) or "none"
        wanted = "a device" if identity is None else str(identity)
        raise ConfigError(
            f"--keys {directory}: must hold cert.pem, or a directory with the key of {wanted}, "
            f"as comlad keys makes them; found keys of: {names}"
        )
    return directory / fitting[0]


def _read(path: Path) -> bytes:
    try:
        data = path.read_bytes()
    except OSError as error:
        raise unreadable(f"--keys: {path}", error) from error
    if b"-----BEGIN " not in data:
        raise ConfigError(f"--keys: {path} must be a PEM file, as comlad keys makes it")
    return data
