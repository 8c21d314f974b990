"""The promise about bytes: attackers cannot move a median outside the honest devices' range.

The counts follow the definitions in docs/concepts/byte-accounting.md, one device at a time. Unlike
the server, the oracle also knows the attackers that the experiment does not list.
"""

from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from statistics import fmean
from typing import Any

from simulator.byte_files import ByteFiles, Entry, Json, add_up, purposes_of
from simulator.limits import honest_devices_bound_medians
from simulator.scenario import Scenario

_ROUNDING_ERROR = 1e-6

# The bytes of a device, by its id, the direction and the layer.
_Shares = dict[tuple[int, str, str], float]


class _Round:
    """One line of rounds.jsonl."""

    def __init__(self, line: Json) -> None:
        device_count = len(line["devices"]["up"]["message"])
        self.asked = set(line.get("participants", range(device_count)))
        self.accepted = self.asked.difference(line["missing"], map(int, line["rejected"]))
        self._shares = {
            purpose: _shares(add_up([account]), self.asked)
            for purpose, account in purposes_of(line).items()
        }

    def count(self, purpose: str, device: int, direction: str, layer: str) -> float:
        return self._shares.get(purpose, {}).get((device, direction, layer), 0.0)

    def total(self, device: int, direction: str, layer: str) -> float:
        return sum(self.count(purpose, device, direction, layer) for purpose in self._shares)

    def with_setup(self, device: int, direction: str, layer: str) -> float:
        purposes = ("rounds", "setup", "recovery")
        return sum(self.count(purpose, device, direction, layer) for purpose in purposes)

    def is_regular(self, device: int, direction: str, layer: str) -> bool:
        """Return True if the device's update counts, and no setup or recovery affects its bytes."""
        directions = ("up", "down") if layer == "tcp" else (direction,)
        for purpose in ("setup", "recovery"):
            if any(self.count(purpose, device, each, "message") for each in directions):
                return False
        measured_layer = "message" if layer == "payload" else layer  # a payload may be empty
        has_bytes = self.count("rounds", device, direction, measured_layer) > 0
        return has_bytes and device in self.accepted


class HonestCounts:
    """Compares reported figures with the honest devices' counts. Each check yields its problems."""

    def __init__(self, scenario: Scenario, files: ByteFiles) -> None:
        self._files = files
        self._rounds = [_Round(line) for line in files.lines]
        self._per_round = scenario.tables["devices"].get("per_round", 0)
        self._listed = scenario.listed_attackers
        self._asked = {device for round in self._rounds for device in round.asked}
        self._accepted = {device for round in self._rounds for device in round.accepted}

        # If a run ends with only an unlisted attacker's updates, it has no honest count to report.
        covered = (self._accepted - self._listed) or (self._asked - self._listed)
        is_promised = honest_devices_bound_medians(covered, scenario.attackers)
        self._attackers = scenario.attackers if is_promised else self._listed

    def check_figures(self, traffic: Json) -> Iterator[str]:
        for direction, layer, figure in _items(traffic["per_round"]):
            counts = self._means_of_regular_rounds(direction, layer)
            yield from self._check_figure(f"{direction} {layer} per round", figure, counts)
            if layer == "payload":  # the baseline of a saving includes these bytes
                counts = self._means_of_regular_rounds(direction, layer, part="attached")
                honest = [counts[device] for device in counts.keys() - self._attackers]
                yield from _outside(f"the attached {direction}", figure.get("attached", 0), honest)

        for purpose, figures in traffic["per_device"].items():
            shares = _shares(self._files.total(purpose))
            for direction, layer, figure in _items(figures):
                counts = {each: shares.get((each, direction, layer), 0.0) for each in self._asked}
                yield from self._check_figure(f"{direction} {layer} of {purpose}", figure, counts)

    def check_whole_run(self, totals: Json) -> Iterator[str]:
        """Check that a total is the planned number of updates times an honest device's rate."""
        participations = Counter(device for round in self._rounds for device in round.asked)
        planned = sum(max(len(round.asked), self._per_round) for round in self._rounds)
        if self._asked <= self._listed:  # there is no median
            return
        for direction, layer, total in _items(totals):
            counts = []
            for device in self._asked - self._attackers:
                own = sum(round.total(device, direction, layer) for round in self._rounds)
                counts.append(own / participations[device] * planned)
            name = f"{direction} {layer} of the whole run"
            yield from _outside(name, total, counts, tolerance=0.5)  # a total is an integer

    def _check_figure(self, name: str, figure: Json, counts: dict[int, float]) -> Iterator[str]:
        honest = [count for device, count in counts.items() if device not in self._attackers]
        yield from _outside(f"the median {name}", figure["median"], honest)

        unlisted = [count for device, count in counts.items() if device not in self._listed]
        yield from _outside(f"the lowest {name}", figure["low"], unlisted)
        yield from _outside(f"the highest {name}", figure["high"], unlisted)

    def _means_of_regular_rounds(
        self, direction: str, layer: str, part: str = ""
    ) -> dict[int, float]:
        """Each device's mean bytes in a layer, or in a `part` of that layer."""
        means = {}
        for device in self._accepted:
            key = (device, direction, part or layer)
            regular = [each for each in self._rounds if each.is_regular(device, direction, layer)]
            if regular:
                means[device] = fmean(round.count("rounds", *key) for round in regular)
            else:
                accepted = [round for round in self._rounds if device in round.accepted]
                means[device] = fmean(round.with_setup(*key) for round in accepted)
        return means


def _shares(counts: Counter[Entry], asked: Collection[int] = ()) -> _Shares:
    """Divide a stream's bytes equally among its participants, or else among all its devices."""
    shares: _Shares = {}
    for (owners, direction, layer), count in counts.items():
        devices = [device for device in owners if device in asked] or owners
        for device in devices:
            key = (device, direction, layer)
            shares[key] = shares.get(key, 0.0) + count / len(devices)
    return shares


def _items(table: Json) -> Iterator[tuple[str, str, Any]]:
    for direction, layers in table.items():
        for layer, value in layers.items():
            yield direction, layer, value


def _outside(
    name: str, value: float, counts: Sequence[float], tolerance: float = 0.0
) -> Iterator[str]:
    margin = tolerance + _ROUNDING_ERROR
    if not counts or not min(counts) - margin <= value <= max(counts) + margin:
        yield f"{name} is {value}, which is outside the range of {sorted(counts)}"
