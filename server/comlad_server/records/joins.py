"""Join records: the address of each device, and the version, role and attack that it has stated."""

from collections import defaultdict
from collections.abc import Iterable, Mapping
from typing import Self

from msgspec import Struct
from msgspec.structs import asdict, replace

from comlad.wire.program_claim import UNKNOWN, ProgramClaim, Role
from comlad_server.records.round_line import DeviceId

# The codes of the warnings about join records.
ROLES_CODE = "roles-differ"
JOIN_WARNING_CODES = (ROLES_CODE, "attack-differs", "comlad-versions-differ", "duplicate-processes")

# A device can rejoin with ever new addresses and claims, so only the first ones are kept.
_MAX_VALUES = 8


class VersionMismatch(Struct, frozen=True):
    """The version that a device stated, and the different one that the server had at that time."""

    device: str
    server: str


class AttackMismatch(Struct, frozen=True):
    """A setting in which a device's stated attack differs from the server's experiment."""

    setting: str
    device: str  # JSON text that may be truncated, or "unset"
    server: str


class JoinRecord(Struct, frozen=True, omit_defaults=True):
    """The distinct values with which one device has joined, in the order of their first use."""

    addresses: tuple[str, ...] = ()  # IP addresses, as the server sees them
    versions: tuple[str, ...] = ()  # of comlad; not verified
    roles: tuple[Role, ...] = ()  # not verified
    duplicates: tuple[str, ...] = ()  # HOST:PORT of the first two processes that ran it at once
    version_mismatches: tuple[VersionMismatch, ...] = ()
    attack_mismatches: tuple[AttackMismatch, ...] = ()

    def with_join(self, address: str, claim: ProgramClaim, server_version: str) -> Self:
        """Return a copy that also has the values of a new join."""
        mismatches = self.version_mismatches
        if claim.version not in (server_version, UNKNOWN):
            mismatch = VersionMismatch(device=claim.version, server=server_version)
            mismatches = _with_value(mismatches, mismatch)

        return replace(
            self,
            addresses=_with_value(self.addresses, address),
            versions=_with_value(self.versions, claim.version),
            roles=_with_value(self.roles, claim.role),
            version_mismatches=mismatches,
        )

    def with_attack_mismatches(self, added: Iterable[AttackMismatch]) -> Self:
        """Return a copy that also has these mismatches."""
        mismatches = self.attack_mismatches
        for mismatch in added:
            mismatches = _with_value(mismatches, mismatch)
        return replace(self, attack_mismatches=mismatches)


class JoinedDevices(JoinRecord, frozen=True, kw_only=True, omit_defaults=True):
    """The devices that have the same `JoinRecord`; an entry of "joined" in summary.json."""

    devices: tuple[DeviceId, ...]


def group_joins(records: Mapping[int, JoinRecord]) -> list[JoinedDevices]:
    """Combine the devices with equal records. The groups are sorted by their lowest ID."""
    groups: dict[JoinRecord, list[int]] = defaultdict(list)
    for device in sorted(records):
        groups[records[device]].append(device)
    return [JoinedDevices(**asdict(record), devices=tuple(ids)) for record, ids in groups.items()]


def joins_by_device(groups: Iterable[JoinedDevices]) -> dict[int, JoinRecord]:
    """The inverse of `group_joins`. If a device is in several groups, the last one applies."""
    records: dict[int, JoinRecord] = {}
    for group in groups:
        fields = asdict(group)
        devices = fields.pop("devices")
        records |= dict.fromkeys(devices, JoinRecord(**fields))
    return records


def _with_value[T](values: tuple[T, ...], value: T) -> tuple[T, ...]:
    if value in values or len(values) >= _MAX_VALUES:
        return values
    return (*values, value)
