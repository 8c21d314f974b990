"""The records of who took part: false claims by attackers, and the oracle for the summary.

Claims must not affect training. The other oracles check that, because they hold with false claims.
"""

import json
from collections.abc import Callable, Iterable
from random import Random

from comlad import __version__
from comlad.v1 import training_pb2 as pb
from comlad_server.records.events.base import Event
from comlad_server.records.events.devices import DevicesJoined
from comlad_server.records.events.shutdown import SummaryWritten
from comlad_server.records.events.startup import RunStarted
from comlad_server.records.joins import joins_by_device
from comlad_server.records.summary import Summary
from simulator.scenario import Scenario, Site

_MAX_VALUES = 8  # as docs/reference/result-files.md states
_MAX_VERSION_LENGTH = 32


def has_certificates(scenario: Scenario) -> bool:
    """True if a new process may replace a connected one in this run, as with mutual TLS."""
    return Random(f"certificates {scenario.tables['seed']}").random() < 0.4


def with_false_claims(message: bytes, rng: Random, scenario: Scenario) -> bytes:
    """Give a Join any role, and a version and an attack that are missing, new or malformed."""
    request = pb.TrainRequest.FromString(message)
    request.join.role = rng.choice([pb.ROLE_UNSPECIFIED, pb.ROLE_HONEST, pb.ROLE_BYZANTINE])
    request.join.comlad_version = rng.choice(["", f"9.{rng.randrange(1000)}", "\x1b[2J\n" * 10])
    if scenario.names_attack:
        invented = json.dumps({"attack.kind": f"\x1b[2J\u202e{rng.randrange(1000)}" * 20})
        request.join.attack = rng.choice(["", "[" * 2000, invented])
    return request.SerializeToString()


class JoinOracle:
    """Compares each summary with the joins that any server of the run has logged."""

    def __init__(self, scenario: Scenario, violate: Callable[[str], None]) -> None:
        self._attackers = scenario.attackers
        self._listed_attackers = scenario.listed_attackers
        self._names_attack = scenario.names_attack
        self._violate = violate
        self._duplicated: set[int] = set()  # the devices for which a second process was started
        self._latest: dict[int, DevicesJoined] = {}  # this server's "joined" events
        self._has_started = False
        self._took_part: dict[int, list[DevicesJoined]] = {}  # the events that must be kept

    def duplicate_started(self, site: Site) -> None:
        self._duplicated.update(site.devices)

    def duplicate_refused(self, site: Site) -> None:
        """Note that a process has exited, because a different one has its devices."""
        if self._duplicated.isdisjoint(site.devices):
            self._violate(f"{site.name} is refused as a duplicate, but has only one process")

    def server_started(self, *, keeps_records: bool) -> None:
        self._latest = {}
        self._has_started = False
        if not keeps_records:
            self._took_part = {}

    def server_logged(self, event: Event) -> None:
        if isinstance(event, DevicesJoined):
            self._latest |= dict.fromkeys(event.devices, event)
            if self._has_started:
                self._keep(event.devices)
        elif isinstance(event, RunStarted):
            self._has_started = True
            self._keep(self._latest)
        elif isinstance(event, SummaryWritten):
            self._check_records(event.summary)
            self._check_warnings(event.summary)

    def _keep(self, devices: Iterable[int]) -> None:
        for device in devices:
            self._took_part.setdefault(device, []).append(self._latest[device])

    def _check_records(self, summary: Summary) -> None:
        records = joins_by_device(summary.joined)
        for device, events in self._took_part.items():
            if device not in records:
                self._violate(f"device {device} took part, but has no record")
                continue
            record = records[device]
            hosts = {event.address.rpartition(":")[0] for event in events}
            if len(record.addresses) < _MAX_VALUES and not hosts <= {*record.addresses}:
                self._violate(f"device {device} joined from {sorted(hosts)}, but has {record}")
            if not {event.role for event in events} <= {*record.roles}:
                self._violate(f"a role of device {device} is missing from {record}")

        for device, record in records.items():
            lists = (record.addresses, record.versions, record.attack_mismatches)
            is_bounded = max(map(len, lists)) <= _MAX_VALUES
            is_safe = all(
                version.isprintable() and len(version) <= _MAX_VERSION_LENGTH
                for version in record.versions
            )
            is_safe &= all(each.device.isprintable() for each in record.attack_mismatches)
            if not is_bounded or not is_safe:
                self._violate(f"device {device} has the unsafe record {record}")

    def _check_warnings(self, summary: Summary) -> None:
        records = joins_by_device(summary.joined)
        confessed = {device for device in records if "byzantine" in records[device].roles}
        wrong_roles = confessed - self._listed_attackers
        if self._names_attack:  # an external attack may claim any role
            denied = {device for device in records if "honest" in records[device].roles}
            wrong_roles |= denied & self._listed_attackers
        expected = {
            "roles-differ": wrong_roles,
            "attack-differs": {device for device in records if records[device].attack_mismatches},
            "comlad-versions-differ": {
                device
                for device in records
                if {*records[device].versions} - {__version__, "unknown"}
            },
            "duplicate-processes": {
                device for group in summary.joined if group.duplicates for device in group.devices
            },
        }
        named = {notice.code: set(notice.devices) for notice in summary.notices}
        for code, devices in expected.items():
            suspects = self._duplicated if code == "duplicate-processes" else self._attackers
            if named.get(code, set()) != devices:
                self._violate(f"{code} should name the devices {sorted(devices)}")
            elif not devices <= suspects:
                self._violate(f"{code} wrongly names the devices {sorted(devices - suspects)}")
