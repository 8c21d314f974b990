"""The membership of a round: the devices that belong to the run, and the keys that refer to them.

A resumed run may add devices, which get the next ids, and retire devices. Ids are never reused.
Each round records its membership, so that a replay can follow the changes.
"""

from dataclasses import asdict, dataclass, fields, replace

from comlad.rounds.device_settings import Devices


@dataclass(frozen=True, slots=True)
class Membership:
    """The keys of [devices] that an operator adjusts when devices come, go or grow."""

    count: int
    retired: tuple[int, ...] = ()
    quorum: int | None = None
    always_await: tuple[int, ...] = ()
    samples: tuple[int, ...] | None = None
    cap: float | None = None

    @classmethod
    def of(cls, devices: Devices) -> Membership:
        return cls(**{field.name: getattr(devices, field.name) for field in fields(cls)})

    def applied_to(self, devices: Devices) -> Devices:
        """Return the [devices] table with this membership; raises ConfigError if it is invalid."""
        names = devices.names and devices.names[: self.count]
        return replace(devices, names=names, **asdict(self))
