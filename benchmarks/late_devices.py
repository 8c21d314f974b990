"""Measure how much late devices slow a run with default settings. It takes about ten minutes.

Each scenario starts comlad-server and ten device processes, as on separate hosts. An ordinary
device needs 1 s per round, so 300 rounds take five minutes. The devices mostly sleep, so all
scenarios run at the same time.

The exit status is 1 if late devices slow a run with shared data by more than 2.3 times, or if a
device with its own data misses a round although it is only eight times slower.
"""

import json
import sys
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from subprocess import PIPE, Popen
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple

import tomli_w

from benchmarks.harness import Rows, describe_machine, markdown, running
from comlad_deploy.local import server_command
from comlad_server.records.events.base import parse_event
from comlad_server.records.events.startup import ServerListening

_DEVICES = 10
_ORDINARY_S = 1.0
_MAX_SLOWDOWN = 2.3
_EXPERIMENT = {
    "devices": {"count": _DEVICES, "tolerate": 3},
    "problem": {"kind": "softmax-regression", "data": "digits", "split": "label"},
}
# The README's method shares the data. With fixed tasks, each device keeps its own subset.
_SHARED_DATA = {"rounds": 300, "preset": "com-lad"}
_OWN_DATA = {
    "rounds": 60,
    "coding": {"load": 1, "tasks": "fixed"},
    "aggregator": {"kind": "trimmed-mean", "before": [{"kind": "nnm"}]},
    "step": {"learning_rate": 0.5},
}


@dataclass(frozen=True)
class Scenario:
    """The tables of a run, and the seconds per round of its unusual devices, by id."""

    label: str
    tables: Mapping[str, Any]
    seconds: Mapping[int, float]


class Outcome(NamedTuple):
    rounds: int
    seconds: float
    counted_share: float  # of the rounds in which device 0 was counted


_BASELINE = Scenario("shared data, no late device", _SHARED_DATA, {})
_SHARED_DATA_SCENARIOS = [
    Scenario("shared data, three need 58 s", _SHARED_DATA, {0: 58, 1: 58, 2: 58}),
    # The account can often pay for these devices, so they use up all that it earns.
    Scenario("shared data, three need 2, 3 and 5 s", _SHARED_DATA, {0: 2, 1: 3, 2: 5}),
]
_OWN_DATA_SCENARIOS = [
    Scenario("own data, one needs 8 s", _OWN_DATA, {0: 8}),
    Scenario("own data, one needs 8 s and two need 12 s", _OWN_DATA, {0: 8, 1: 12, 2: 12}),
]


def main() -> int:
    scenarios = [_BASELINE, *_SHARED_DATA_SCENARIOS, *_OWN_DATA_SCENARIOS]
    with ThreadPoolExecutor(len(scenarios)) as pool:
        labels = [scenario.label for scenario in scenarios]
        outcomes = dict(zip(labels, pool.map(run, scenarios), strict=True))
    print(f"{markdown(_rows(outcomes))}\n\n{describe_machine()}")

    limit_s = _MAX_SLOWDOWN * outcomes[_BASELINE.label].seconds
    is_fast = all(outcomes[each.label].seconds <= limit_s for each in _SHARED_DATA_SCENARIOS)
    is_counted = all(outcomes[each.label].counted_share == 1 for each in _OWN_DATA_SCENARIOS)
    return 0 if is_fast and is_counted else 1


def run(scenario: Scenario) -> Outcome:
    """Train with a server and device processes that are started by hand."""
    with TemporaryDirectory() as directory:
        file = Path(directory, "experiment.toml")
        file.write_text(tomli_w.dumps({**_EXPERIMENT, **scenario.tables}))
        out = Path(directory, "out")
        _serve(server_command(file, out, ["--listen=127.0.0.1:0"]), scenario)

        summary = json.loads((out / "summary.json").read_bytes())
        lines = (out / "rounds.jsonl").read_bytes().splitlines()

    counted = sum(0 not in json.loads(line)["missing"] for line in lines)
    return Outcome(len(lines), summary["wall_seconds"], counted / len(lines))


def _serve(command: list[str], scenario: Scenario) -> None:
    with Popen(command, stdout=PIPE) as server:
        try:
            assert server.stdout is not None
            listening = parse_event(next(server.stdout))
            assert isinstance(listening, ServerListening)
            devices = [_device(each, listening.address, scenario) for each in range(_DEVICES)]
            with running(*devices):
                server.communicate()
        finally:
            server.kill()


def _device(device: int, address: str, scenario: Scenario) -> list[str]:
    """The arguments of a device's Python process."""
    seconds = scenario.seconds.get(device, _ORDINARY_S)
    options = [f"--server={address}", f"--device={device}", f"--step-seconds={seconds}"]
    return ["-m", "comlad_device", "--log-level=error", "--cache=none", "--state=none", *options]


def _rows(outcomes: Mapping[str, Outcome]) -> Rows:
    yield "", "rounds", "seconds", "slowdown per round", "rounds that count device 0"
    baseline = outcomes[_BASELINE.label]
    for label, outcome in outcomes.items():
        slowdown = (outcome.seconds / outcome.rounds) / (baseline.seconds / baseline.rounds)
        yield label, outcome.rounds, outcome.seconds, slowdown, f"{outcome.counted_share:.0%}"


if __name__ == "__main__":
    sys.exit(main())
