"""The `[network]` table: the links of the devices and of the server, and the speeds of the devices.

The table only affects timing. It changes the model only if it makes a device miss a round.
"""

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, fields, replace
from pathlib import Path, PurePath
from typing import Annotated, Any, Literal, NamedTuple, TypeVar

from comlad.config import (
    Probability,
    Validated,
    error_context,
    invalid,
    parse_ids,
    read_fields,
    require,
    write_fields,
    write_ids,
)
from comlad.errors import ConfigError
from comlad.network._link import PACKET_BYTES, Channel, Link, Outage, Rate, Trace
from comlad.rng import RandomStream, run_generator

T = TypeVar("T")
_MIN_QUEUE_MS = 100.0
_MIN_QUEUE_PACKETS = 20
_Milliseconds = Annotated[float, lambda x: 0 <= x <= 60_000, "must be between 0 and 60,000"]
_Spread = Annotated[float, lambda x: 0 <= x <= 5, "must be between 0 and 5"]


class Profile(NamedTuple):
    """The rates and the round-trip time of a typical link, and their source."""

    downlink: str
    uplink: str
    rtt_ms: float
    source: str


_WEBPAGETEST = "WebPageTest's connectivity profile"
PROFILES = {
    "lan": Profile("1gbit", "1gbit", 1.0, "Gigabit Ethernet (IEEE 802.3ab), with an assumed RTT"),
    "cable": Profile("5mbit", "1mbit", 28.0, f'{_WEBPAGETEST} "Cable"'),
    "dsl": Profile("1.5mbit", "384kbit", 50.0, f'{_WEBPAGETEST} "DSL"'),
    "3g": Profile("1.6mbit", "768kbit", 300.0, f'{_WEBPAGETEST} "3G"'),
    "lte": Profile("12mbit", "12mbit", 70.0, f'{_WEBPAGETEST} "LTE"'),
    "satellite": Profile(
        "50mbit",
        "10mbit",
        650.0,
        'geostationary "medium public satellite broadband access" in draft-kuhn-quic-4-sat (IETF)',
    ),
}


class Computer(NamedTuple):
    """A device's time for one gradient of one subset, its relative jitter, and its absences."""

    seconds: float
    jitter: float
    absences: tuple[Outage, ...]


@dataclass(frozen=True, slots=True)
class _TraceFile:
    """A recorded capacity, used instead of a constant rate.

    Args:
        trace: The path of a trace file in Mahimahi's format.
    """

    trace: str


@dataclass(frozen=True, slots=True)
class _LinkKeys(Validated):
    """The keys of a device and its link. An omitted key is inherited.

    Args:
        profile: A typical link, which sets `uplink`, `downlink` and `rtt_ms` unless they are given.
        uplink: The rate to the server, such as "500kbit" or "1gbit" (default: "unlimited").
        downlink: The rate from the server (default: "unlimited").
        rtt_ms: The round-trip time of an idle link, in milliseconds (default: 0).
        loss: The probability that a packet is lost, in each direction (default: 0).
        queue_ms: The drop-tail queue's size in milliseconds (default: `rtt_ms`, but at least 100).
        outages: Periods in which the link drops all packets, while the device keeps computing.
        compute_s: Seconds per gradient of one subset; a list has one time per device (default: 0).
        compute_spread: Scales each device's `compute_s` by exp(`compute_spread` · N(0, 1)).
        compute_jitter: Randomly varies each reply's computation time by up to this fraction.
        absences: Periods in which the device is switched off. In-process engine only.
    """

    profile: str | None = None
    uplink: str | _TraceFile | None = None
    downlink: str | _TraceFile | None = None
    rtt_ms: _Milliseconds | None = None
    loss: float | None = None
    queue_ms: _Milliseconds | None = None
    outages: tuple[Outage, ...] | None = None
    compute_s: float | tuple[float, ...] | None = None
    compute_spread: _Spread | None = None
    compute_jitter: Probability | None = None
    absences: tuple[Outage, ...] | None = None

    def __post_init__(self) -> None:
        Validated.__post_init__(self)
        is_known = self.profile is None or self.profile in PROFILES
        names = f"must be one of {', '.join(PROFILES)}"
        require(is_known, "profile", self.profile, names, code="unknown-name")
        _check_link(self.outages, uplink=self.uplink, downlink=self.downlink)
        is_fraction = 0 <= (self.loss or 0) < 1
        require(is_fraction, "loss", self.loss, "must be at least 0 and below 1", "1% is 0.01")
        _check_link(self.absences, "absences")
        times = self.compute_s if isinstance(self.compute_s, tuple) else [self.compute_s or 0]
        is_valid = all(0 <= each <= 10**6 for each in times)
        require(is_valid, "compute_s", self.compute_s, "must be between 0 and 1,000,000")

    def given(self) -> dict[str, Any]:
        """The keys that this table sets, directly or through its profile."""
        keys = PROFILES[self.profile]._asdict() if self.profile else {}
        names = (each.name for each in fields(_LinkKeys))
        return keys | {key: value for key in names if (value := getattr(self, key)) is not None}


@dataclass(frozen=True, slots=True, kw_only=True)
class _Group(_LinkKeys):
    """Devices with different settings. Groups inherit from [network], and must not overlap.

    Args:
        devices: The IDs of the group's devices, as a list or in the form "0-2,5".
    """

    devices: str | int | tuple[int, ...]

    def ids(self) -> tuple[int, ...]:
        ids = self.devices
        return parse_ids("devices", ",".join(map(str, ids)) if isinstance(ids, tuple) else str(ids))


@dataclass(frozen=True, slots=True)
class _ServerKeys:
    """The server's own link, which all devices share.

    Args:
        egress: The rate at which the server sends (default: "unlimited").
        ingress: The rate at which the server receives (default: "unlimited").
        outages: Periods in which the link drops all packets.
    """

    egress: str | None = None
    ingress: str | None = None
    outages: tuple[Outage, ...] | None = None

    def __post_init__(self) -> None:
        _check_link(self.outages, egress=self.egress, ingress=self.ingress)

    @classmethod
    def from_table(cls, table: Mapping[str, object]) -> "_ServerKeys":
        return _read(cls, table)


@dataclass(frozen=True, slots=True)
class Network(_LinkKeys):
    """The links of an experiment. Every device has its own link, and all share the server's.

    A device's keys come from, in increasing precedence: the profile of [network], the keys of
    [network], the profile of the device's group, and the keys of that group.

    Args:
        server: The server's own link.
        congestion: The hosts' default TCP congestion control (default: that of this machine).
        attackers: When Byzantine devices reply in the in-process engine: "first", "last", or
            "honest" for the same timing as honest devices (default: "honest").
    """

    server: _ServerKeys | None = None
    congestion: str | None = None
    attackers: Literal["honest", "first", "last"] | None = None
    groups: Mapping[str, _Group] = field(default_factory=dict)

    def __post_init__(self) -> None:
        _LinkKeys.__post_init__(self)
        name = "cubic" if self.congestion is None else self.congestion
        is_name = name.isascii() and name.isidentifier()
        require(is_name, "congestion", name, 'must be an algorithm such as "cubic" or "bbr"')

    @classmethod
    def from_table(cls, table: Mapping[str, Any], directory: PurePath | None = None) -> "Network":
        """Read the table, but not yet its traces, whose paths are relative to `directory`."""
        own = {key: value for key, value in table.items() if key != "groups"}
        tables = table.get("groups", {})
        if not isinstance(tables, Mapping) or not all(isinstance(x, dict) for x in tables.values()):
            requirement = "must contain named tables, such as [network.groups.phones]"
            raise invalid("groups", tables, requirement, code="wrong-type")
        groups = {}
        for name, group in tables.items():
            with error_context(f"groups.{name}"):
                groups[name] = _read(_Group, group, directory)
        return replace(_read(cls, own, directory), groups=groups)

    def to_table(self) -> dict[str, Any]:
        table = write_fields(self)
        groups = {name: write_fields(group) for name, group in table.pop("groups").items()}
        return table | ({"groups": groups} if groups else {})

    def check(self, count: int) -> None:
        """Raise ConfigError unless the groups and computation times fit `count` devices."""
        owners: dict[int, str] = {}
        for name, group in self.groups.items():
            with error_context(f"groups.{name}"):
                ids = group.ids()
                require(max(ids) < count, "devices", group.devices, f"must be IDs below {count}")
                if shared := owners.keys() & ids:
                    message = f"overlaps with groups.{owners[min(shared)]}"
                    fix = f"put each of the devices {write_ids(shared)} in only one group"
                    raise ConfigError(f"{message}; {fix}", key="devices", code="conflict")
            owners |= dict.fromkeys(ids, name)
        self.computers(count, 0)
        for keys in (self, *self.groups.values()):
            _check_link((*(keys.outages or ()), *self.server_link().up.outages))

    def simulation_warnings(self) -> list[str]:
        """A warning about the keys that the simulated clock ignores, if any is set."""
        if not (keys := self._used("loss", "queue_ms") + ["congestion"] * bool(self.congestion)):
            return []
        problem = f"[network] {', '.join(keys)}: packet loss, queues and TCP are not simulated"
        return [f'{problem}, so the simulated time may be too short; use the engine "processes"']

    def check_emulated(self) -> None:
        """Raise ConfigError if a key is set that real processes cannot follow."""
        for key in self._used("absences") + ["attackers"] * (self.attackers in ("first", "last")):
            fix = "use outages instead" if key == "absences" else "put the attackers in a group"
            message = f'[network] {key} requires the engine "inprocess"; for processes, {fix}'
            raise ConfigError(message, key=f"network.{key}", code="conflict")

    def _used(self, *keys: str) -> list[str]:
        tables = self, *self.groups.values()
        return [key for key in keys if any(getattr(table, key) for table in tables)]

    def computers(self, count: int, seed: int) -> list[Computer]:
        """The speed and the absences of each device."""
        normal = run_generator(seed, RandomStream.SPEEDS).standard_normal(count).tolist()
        computers = dict[int, Computer]()
        seconds = dict.fromkeys(range(count), 0.0)
        tables: list[tuple[str, _LinkKeys, Sequence[int]]] = [("", self, range(count))]
        tables += [(f"groups.{name}.", group, group.ids()) for name, group in self.groups.items()]
        for place, table, ids in tables:
            if isinstance(times := table.compute_s, tuple):
                requirement = f"must be one number, or one for each of the {len(ids)} devices"
                require(len(times) == len(ids), f"{place}compute_s", times, requirement)
                seconds.update(zip(ids, times, strict=True))
            elif times is not None:
                seconds |= dict.fromkeys(ids, times)
            keys = self.given() | table.given()
            spread = keys.get("compute_spread", 0)
            jitter = keys.get("compute_jitter", 0)
            if (spread or jitter) and "compute_s" not in keys and (place or not self.groups):
                message = "compute_spread and compute_jitter scale compute_s; set it as well"
                raise ConfigError(message, key=f"{place}compute_s", code="missing")
            for i in ids:
                factor = math.exp(spread * normal[i])
                computers[i] = Computer(seconds[i] * factor, jitter, keys.get("absences", ()))
        return [*computers.values()]

    def links(self, count: int) -> list[Link]:
        """The link of each device; raises ConfigError if a trace cannot be read."""
        links = [_link(self.given(), "[network]")] * count
        for name, group in self.groups.items():
            link = _link(self.given() | group.given(), f"[network.groups.{name}]")
            for device in group.ids():
                links[device] = link
        return links

    def server_link(self) -> Link:
        """The link that the traffic of all devices shares. It adds no delay and no loss."""
        server = self.server or _ServerKeys()
        keys = {"uplink": server.ingress, "downlink": server.egress, "outages": server.outages}
        return _link({key: value for key, value in keys.items() if value}, "[network.server]")

    def split(self, processes: Iterable[Sequence[int]]) -> tuple[tuple[int, ...], ...]:
        """Split the device IDs of each process by group, because a process has only one link."""
        names = {device: name for name, group in self.groups.items() for device in group.ids()}
        parts: dict[tuple[int, str | None], list[int]] = {}
        for index, ids in enumerate(processes):
            for device in ids:
                parts.setdefault((index, names.get(device)), []).append(device)
        return tuple(map(tuple, parts.values()))

    def trace_files(self) -> list[Path]:
        tables = self, *self.groups.values()
        capacities = [each for keys in tables for each in (keys.uplink, keys.downlink)]
        return [Path(each.trace) for each in capacities if isinstance(each, _TraceFile)]


def _read(cls: type[T], table: Mapping[str, object], directory: PurePath | None = None) -> T:
    """Read the keys of a link, and make the paths of its traces absolute."""
    own = dict(table)
    for key in ("uplink", "downlink", "egress", "ingress"):
        if isinstance(rate := own.get(key), int | float):
            raise invalid(key, rate, 'must have a unit, as in "10mbit"', code="wrong-type")
        if isinstance(rate, Mapping) and isinstance(path := rate.get("trace"), str):
            own[key] = {**rate, "trace": str(Path(directory or "", path).absolute())}
    return read_fields(cls, own)


def _link(keys: Mapping[str, Any], place: str) -> Link:
    rtt_ms = keys.get("rtt_ms", 0.0)
    channels = []
    queue_s = keys.get("queue_ms", max(rtt_ms, _MIN_QUEUE_MS)) / 1000
    for key in ("uplink", "downlink"):
        given = keys.get(key, "unlimited")
        with error_context(f"{place} {key}"):
            is_rate = isinstance(given, str)
            capacity = Rate.parse(key, given) if is_rate else Trace.read(Path(given.trace))
        queue = math.inf if capacity == Rate() else capacity.bytes_per_s * queue_s
        queue = max(queue, _MIN_QUEUE_PACKETS * PACKET_BYTES)
        loss = keys.get("loss", 0.0)
        outages = keys.get("outages", ())
        channels.append(Channel(capacity, rtt_ms / 2000, loss, outages, queue))
    return Link(*channels)


def _check_link(
    outages: Sequence[Outage] | None, name: str = "outages", **capacities: object
) -> None:
    for key, capacity in capacities.items():
        if isinstance(capacity, str):
            Rate.parse(key, capacity)
    if sum(each.for_s / each.every_s for each in outages or () if each.every_s) >= 1:
        message = f"{name} may leave no time in which the link works; shorten for_s"
        raise ConfigError(message, key=name, code="conflict")
