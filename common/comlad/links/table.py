"""The `[network]` table: the links and the speeds of the devices and of the server.

The table only affects timing. It changes the model only if it makes a device miss a round, or gives
the server time for more audits.
"""

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, fields, replace
from pathlib import Path
from typing import Annotated, Any, Literal, NamedTuple

from comlad.config.arguments import format_ids, parse_ids
from comlad.config.checks import error_context, invalid_value_error, require
from comlad.config.fields import Probability, Validated, read_fields, write_fields
from comlad.errors import ConfigError
from comlad.links.link import PACKET_BYTES, Channel, Link, Outage, Rate, Trace
from comlad.rng import RandomStream, server_generator

_MIN_QUEUE_MS = 100.0
_MIN_QUEUE_PACKETS = 20
_Milliseconds = Annotated[float, lambda ms: 0 <= ms <= 60_000, "must be between 0 and 60,000"]
_Seconds = Annotated[float, lambda s: 0 <= s <= 10**6, "must be between 0 and 1,000,000"]
_Loss = Annotated[float, lambda p: 0 <= p < 1, "must be at least 0 and below 1 (1% is 0.01)"]
_Algorithm = Annotated[
    str,
    lambda name: name.isascii() and name.isidentifier(),
    'must be an algorithm such as "cubic" or "bbr"',
]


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
    """The computation speed of a simulated device.

    Attributes:
        seconds: The time for one gradient of one subset.
        jitter: The largest fraction by which that time varies from round to round.
        absences: The periods in which the device is switched off.
    """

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
            Without overlap, a device compresses within this time, unless that takes longer.
        compute_jitter: Randomly varies each reply's computation time by up to this fraction.
        absences: Periods in which the device is switched off. In-process engine only.
    """

    profile: str | None = None
    uplink: str | _TraceFile | None = None
    downlink: str | _TraceFile | None = None
    rtt_ms: _Milliseconds | None = None
    loss: _Loss | None = None
    queue_ms: _Milliseconds | None = None
    outages: tuple[Outage, ...] | None = None
    compute_s: float | tuple[float, ...] | None = None
    compute_jitter: Probability | None = None
    absences: tuple[Outage, ...] | None = None

    def __post_init__(self) -> None:
        Validated.__post_init__(self)
        is_known = self.profile is None or self.profile in PROFILES
        requirement = f"must be one of {', '.join(PROFILES)}"
        require(is_known, "profile", self.profile, requirement, code="unknown-name")

        _check_rates(uplink=self.uplink, downlink=self.downlink)
        _check_outages("outages", self.outages or ())
        _check_outages("absences", self.absences or ())

        times = self.compute_s if isinstance(self.compute_s, tuple) else [self.compute_s or 0]
        is_valid = all(0 <= seconds <= 10**6 for seconds in times)
        require(is_valid, "compute_s", self.compute_s, "must be between 0 and 1,000,000")

    def explicit_keys(self) -> dict[str, Any]:
        """The keys that this table sets, directly or through its profile."""
        keys = PROFILES[self.profile]._asdict() if self.profile else {}
        for key in fields(_LinkKeys):
            value = getattr(self, key.name)
            if value is not None:
                keys[key.name] = value
        return keys


@dataclass(frozen=True, slots=True, kw_only=True)
class _Group(_LinkKeys):
    """Devices with different settings. Groups inherit from [network], and must not overlap.

    Args:
        devices: The IDs of the group's devices, as a list or in the form "0-2,5".
    """

    devices: str | int | tuple[int, ...]

    def ids(self) -> tuple[int, ...]:
        """The IDs of the group's devices; raises ConfigError if they are malformed."""
        if isinstance(self.devices, int) and self.devices > 0:  # `byzantine = 2` is a count
            fix = f"for device {self.devices}, write [{self.devices}], and otherwise list the IDs"
            message = f"devices = {self.devices} could be an ID or a count; {fix}"
            raise ConfigError(message, key="devices")
        if isinstance(self.devices, tuple):
            text = ",".join(str(device) for device in self.devices)
        else:
            text = str(self.devices)
        return parse_ids("devices", text)


@dataclass(frozen=True, slots=True)
class _ServerKeys(Validated):
    """The server's speed, and its own link, which all devices share.

    Args:
        egress: The rate at which the server sends (default: "unlimited").
        ingress: The rate at which the server receives (default: "unlimited").
        outages: Periods in which the link drops all packets.
        compute_s: Seconds per gradient of one subset in an audit (default: the devices' median).
        aggregate_s: Seconds to aggregate a round's updates and to step the model, including any
            validation losses (default: 0).
    """

    egress: str | None = None
    ingress: str | None = None
    outages: tuple[Outage, ...] | None = None
    compute_s: _Seconds | None = None
    aggregate_s: _Seconds | None = None

    def __post_init__(self) -> None:
        Validated.__post_init__(self)
        _check_rates(egress=self.egress, ingress=self.ingress)
        _check_outages("outages", self.outages or ())

    @classmethod
    def from_table(cls, table: Mapping[str, object]) -> _ServerKeys:
        return _read(cls, table)


@dataclass(frozen=True, slots=True)
class Network(_LinkKeys):
    """The links of an experiment. Every device has its own link, and all share the server's.

    A device's keys come from, in increasing precedence: the profile of [network], the keys of
    [network], the profile of the device's group, and the keys of that group.

    Args:
        server: The server's speed and its own link.
        congestion: The hosts' default TCP congestion control (default: that of this machine).
        attackers: When Byzantine devices reply in the in-process engine: "first", "last", or
            "honest" for the same timing as honest devices (default: "honest").
    """

    server: _ServerKeys | None = None
    congestion: _Algorithm | None = None
    attackers: Literal["honest", "first", "last"] | None = None
    groups: Mapping[str, _Group] = field(default_factory=dict)

    @classmethod
    def from_table(cls, table: Mapping[str, Any]) -> Network:
        """Read the table, but not yet its traces."""
        group_tables = table.get("groups", {})
        are_tables = isinstance(group_tables, Mapping) and all(
            isinstance(group, dict) for group in group_tables.values()
        )
        if not are_tables:
            requirement = "must contain named tables, such as [network.groups.phones]"
            raise invalid_value_error("groups", group_tables, requirement, code="wrong-type")

        groups = {}
        for name, group in group_tables.items():
            with error_context(f"groups.{name}"):
                groups[name] = _read(_Group, group)

        top_level = {key: value for key, value in table.items() if key != "groups"}
        return replace(_read(cls, top_level), groups=groups)

    def to_table(self) -> dict[str, Any]:
        table = write_fields(self)
        groups = {name: write_fields(group) for name, group in table.pop("groups").items()}
        if groups:
            table["groups"] = groups
        return table

    def check(self, count: int) -> None:
        """Raise ConfigError unless the groups and computation times fit `count` devices."""
        self.check_groups(count)
        self.computers(count)  # validates the computation times

        # A device is cut off by the outages of its own link and by those of the server's link, so
        # the two are checked together.
        server_outages = self.server_link().up.outages
        for table in self._tables():
            link_outages = table.outages or ()
            _check_outages("outages", [*link_outages, *server_outages])

    def check_groups(self, count: int) -> None:
        """Raise ConfigError unless the groups are disjoint, and have only IDs below `count`."""
        owners: dict[int, str] = {}
        for name, group in self.groups.items():
            with error_context(f"groups.{name}"):
                ids = group.ids()
                require(max(ids) < count, "devices", group.devices, f"must be IDs below {count}")
                if shared := owners.keys() & ids:
                    message = f"overlaps with groups.{owners[min(shared)]}"
                    fix = f"put each of the devices {format_ids(shared)} in only one group"
                    raise ConfigError(f"{message}; {fix}", key="devices", code="conflict")
            owners |= dict.fromkeys(ids, name)

    def check_emulated(self) -> None:
        """Raise ConfigError if a key is set that only the in-process engine supports."""
        if self.is_set("absences"):
            message = '[network] absences requires the engine "inprocess"; use outages instead'
            raise ConfigError(message, key="network.absences", code="conflict")
        if self.attackers in ("first", "last"):
            message = '[network] attackers requires the engine "inprocess"; put them in a group'
            raise ConfigError(message, key="network.attackers", code="conflict")

    def _tables(self) -> list[_LinkKeys]:
        return [self, *self.groups.values()]

    def is_set(self, key: str) -> bool:
        """Return True if this table or any table inside it sets the key."""
        return any(getattr(table, key) for table in self._tables())

    def computers(self, count: int) -> list[Computer]:
        """The speed and the absences of each of `count` devices.

        Raises:
            ConfigError: `compute_s` has the wrong length, or is missing but needed.
        """
        # Each entry has the prefix of a table's keys in error messages, the table, and its devices.
        # Groups come later, so that they override [network].
        tables: list[tuple[str, _LinkKeys, Sequence[int]]] = [("", self, range(count))]
        for name, group in self.groups.items():
            tables.append((f"groups.{name}.", group, group.ids()))

        computers: dict[int, Computer] = {}
        seconds = dict.fromkeys(range(count), 0.0)
        for prefix, table, ids in tables:
            times = table.compute_s
            if isinstance(times, tuple):
                requirement = f"must be one number, or one for each of the {len(ids)} devices"
                require(len(times) == len(ids), f"{prefix}compute_s", times, requirement)
                seconds.update(zip(ids, times, strict=True))
            elif times is not None:
                seconds.update(dict.fromkeys(ids, times))

            keys = self.explicit_keys() | table.explicit_keys()
            jitter = keys.get("compute_jitter", 0)
            is_group = bool(prefix)
            groups_may_set_it = not is_group and bool(self.groups)
            if jitter and "compute_s" not in keys and not groups_may_set_it:
                message = "compute_jitter scales compute_s; set it as well"
                raise ConfigError(message, key=f"{prefix}compute_s", code="missing")

            absences = keys.get("absences", ())
            for device in ids:
                computers[device] = Computer(seconds[device], jitter, absences)
        return list(computers.values())

    def links(self, count: int, seed: int = 0) -> list[Link]:
        """The link of each device; raises ConfigError if a trace cannot be read.

        Each device replays its traces from its own position, which depends only on the seed and
        the device's ID. Both directions start at the same fraction of their traces, so that traces
        that were recorded together stay aligned.
        """
        links = self._links_by_device(count)
        positions = server_generator(seed, RandomStream.TRACE_POSITIONS).random(count).tolist()
        return [
            Link(up=link.up.starting_at(position), down=link.down.starting_at(position))
            for link, position in zip(links, positions, strict=True)
        ]

    def distinct_links(self, count: int) -> list[Link]:
        """The link of each group, and that of the other devices if there are any."""
        # Hashing a link itself would read its whole trace.
        return list({id(link): link for link in self._links_by_device(count)}.values())

    def _links_by_device(self, count: int) -> list[Link]:
        links = [_link(self.explicit_keys(), "[network]")] * count
        for name, group in self.groups.items():
            keys = self.explicit_keys() | group.explicit_keys()
            link = _link(keys, f"[network.groups.{name}]")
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
        group_of: dict[int, str] = {}
        for name, group in self.groups.items():
            group_of.update(dict.fromkeys(group.ids(), name))

        parts: dict[tuple[int, str | None], list[int]] = {}
        for index, ids in enumerate(processes):
            for device in ids:
                key = (index, group_of.get(device))
                parts.setdefault(key, []).append(device)
        return tuple(tuple(ids) for ids in parts.values())

    def trace_files(self) -> list[Path]:
        """The paths of all traces that the table and its groups use."""
        paths = []
        for table in self._tables():
            for capacity in (table.uplink, table.downlink):
                if isinstance(capacity, _TraceFile):
                    paths.append(Path(capacity.trace))
        return paths


def _read[T](cls: type[T], table: Mapping[str, object]) -> T:
    """Read the keys of a link."""
    for key in ("uplink", "downlink", "egress", "ingress"):
        capacity = table.get(key)
        if isinstance(capacity, int | float):
            raise invalid_value_error(
                key, capacity, 'must have a unit, as in "10mbit"', code="wrong-type"
            )
    return read_fields(cls, table)


def _link(keys: Mapping[str, Any], table_name: str) -> Link:
    return Link(
        up=_channel(keys, "uplink", table_name), down=_channel(keys, "downlink", table_name)
    )


def _channel(keys: Mapping[str, Any], direction: str, table_name: str) -> Channel:
    """The "uplink" or "downlink" of a link; `table_name` is used in error messages."""
    setting = keys.get(direction, "unlimited")
    capacity: Rate | Trace
    with error_context(f"{table_name} {direction}"):
        if isinstance(setting, str):
            capacity = Rate.parse(direction, setting)
        else:
            capacity = Trace.read(Path(setting.trace))

    rtt_ms = keys.get("rtt_ms", 0.0)
    queue_s = keys.get("queue_ms", max(rtt_ms, _MIN_QUEUE_MS)) / 1000
    is_unlimited = capacity == Rate()
    queue_bytes = math.inf if is_unlimited else capacity.bytes_per_s * queue_s
    return Channel(
        capacity=capacity,
        delay_s=rtt_ms / 2000,  # half the round trip, in seconds
        loss=keys.get("loss", 0.0),
        outages=keys.get("outages", ()),
        queue_bytes=max(queue_bytes, _MIN_QUEUE_PACKETS * PACKET_BYTES),
    )


def _check_rates(**capacities: object) -> None:
    """Raise ConfigError if a rate is malformed. Traces are checked when they are read."""
    for key, capacity in capacities.items():
        if isinstance(capacity, str):
            Rate.parse(key, capacity)


def _check_outages(name: str, outages: Sequence[Outage]) -> None:
    """Raise ConfigError if the repeating outages could together cover all time."""
    down_fraction = sum(outage.for_s / outage.every_s for outage in outages if outage.every_s)
    if down_fraction >= 1:
        message = f"{name} may leave no time in which the link works; shorten for_s"
        raise ConfigError(message, key=name, code="conflict")
