"""Compare the simulated clock with real processes on emulated links without loss. Requires Linux.

`links` compares the run times of three methods on slow links. Each of four devices needs 0.1 s for
a gradient; in the run with a straggler, one needs 1 s. The times may differ by 30%.

`deadlines` runs random schedules with deadlines on fast links. Both engines must close the same
rounds with the same devices, and their times may differ by 20%.

`server` runs rounds of 3 s in which the server aggregates slowly, audits or rolls
back. The times may differ by 10%.

The exit status is 1 if a comparison fails.
"""

import argparse
import sys
from collections.abc import Iterator, Mapping
from itertools import count, islice
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Literal, NamedTuple

import numpy as np

import comlad
from comlad.experiment.toml_tables import read_experiment
from comlad_cli.engines.inprocess.simulation import Simulation
from comlad_server.records.reader import RunReader
from comlad_server.records.round_record import RoundRecord
from comlad_server.setup.prepare import prepare

_KEEP = {"kind": "random-sparsification", "keep": 0.3, "index": "seeded"}
_SLOW = {"slow": {"devices": 0, "compute_s": 1}}
_METHODS: dict[str, dict[str, Any]] = {
    "dense": {},
    "Com-LAD, load 2, 4-bit downlink": {"coding.load": 2, "downlink.bits": 4, "compressor": _KEEP},
    "grace period, one straggler": {"devices.grace": 1.5, "network.groups": _SLOW},
}
_SERVER_WORK: dict[str, dict[str, Any]] = {
    "none": {},
    "aggregation of 1 s": {"network.server.aggregate_s": 1},
    "audits in idle time": {"audit.closing": 1},
    "two audits per round": {"audit.closing": 0, "audit.per_round": 2},
    # Only the last round is audited, so that both engines catch the attacker in the same round.
    "a search and a rollback": {
        "audit.closing": 1,
        "audit.per_round": 1e-9,
        "devices.byzantine": 1,
        "attack.kind": "sign-flip",
        "attack.schedule.first": 6,
    },
}
_MAX_SERVER_ERROR = 0.1
_MAX_LINK_ERROR = 0.3
_MAX_DEADLINE_ERROR = 0.2
# A schedule is used only if its outcome stays the same when replies take up to this much longer.
_MARGIN_S = 0.15
_MARGIN_TRIALS = 12


class Schedule(NamedTuple):
    """A run in which each device needs a fixed time per round."""

    rounds: int
    devices: Mapping[str, Any]  # the [devices] table, without `count`
    compute_s: tuple[float, ...]  # by device id

    def tables(self) -> dict[str, Any]:
        """The experiment."""
        return {
            "rounds": self.rounds,
            "devices": {"count": len(self.compute_s), **self.devices},
            "problem": {"kind": "linear-regression", "dimension": 20},
            "aggregator": {"kind": "median"},
            "step": {"learning_rate": 1e-6},
            "network": {"compute_s": list(self.compute_s)},
        }


class Outcome(NamedTuple):
    """The way in which a round has closed."""

    missing: frozenset[int]
    is_skipped: bool

    @classmethod
    def of(cls, record: RoundRecord) -> Outcome:
        return cls(frozenset(record.participation.missing), bool(record.skipped))


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "comparison", nargs="?", choices=("links", "deadlines", "server"), default="links"
    )
    parser.add_argument("--parameters", type=int, default=1000, metavar="Q", help="for links")
    parser.add_argument("--schedules", type=int, default=8, metavar="N", help="for deadlines")
    options = parser.parse_args()

    if options.comparison == "links":
        agree = compare_links(options.parameters)
    elif options.comparison == "server":
        agree = compare_server()
    else:
        agree = compare_deadlines(options.schedules)
    return 0 if agree else 1


def compare_links(parameters: int) -> bool:
    """Print the times of each method on each link, and return True if the engines agree."""
    print("| link | method | emulated | simulated | difference |\n|---|---|--:|--:|--:|")
    errors = []
    for profile in ("dsl", "lte", "satellite"):
        tables = {
            "rounds": 12,
            "devices": {"count": 4},
            "step": {"learning_rate": 1e-8},
            "problem": {"kind": "linear-regression", "dimension": parameters},
            "network": {"profile": profile, "compute_s": 0.1},
        }
        for name, changes in _METHODS.items():
            errors.append(_compare(f"{profile} | {name}", tables, changes))
    return bool(max(errors) <= _MAX_LINK_ERROR)


def compare_server() -> bool:
    """Print the times with each kind of server work, and return True if the engines agree."""
    optimizer = {"kind": "sgd", "learning_rate": 0.02, "momentum": 0.5, "stateless": True}
    tables = {
        "rounds": 8,
        "preset": {"kind": "diloco", "bits": 4, "downlink_bits": 4},
        "devices": {"count": 5, "tolerate": 1},
        "problem": {"kind": "quadratic", "dimension": 30_000},
        "local": {"steps": 10, "optimizer": optimizer},
        "network": {"profile": "lte", "compute_s": 0.3},
    }
    print("| the server's work | emulated | simulated | difference |\n|---|--:|--:|--:|")
    errors = [_compare(name, tables, changes) for name, changes in _SERVER_WORK.items()]
    return max(errors) <= _MAX_SERVER_ERROR


def _compare(label: str, tables: dict[str, Any], changes: dict[str, Any]) -> float:
    """Print a row with the time of a run in both engines, and return the relative difference."""
    emulation = comlad.run(tables, changes, engine="processes", progress=False)
    simulation = comlad.run(tables, changes, engine="inprocess", progress=False)
    measured: float = emulation.summary["wall_seconds"]
    simulated: float = simulation.summary["simulated_seconds"]
    error = simulated / measured - 1
    print(f"| {label} | {measured:.2f} s | {simulated:.2f} s | {error:+.0%} |", flush=True)
    return abs(error)


def compare_deadlines(random_count: int) -> bool:
    """Print how the engines close the rounds of each schedule, and return True if they agree."""
    schedules = {}
    for f in (1, 0):
        devices = {"deadline_s": 1.5, "quorum": 3, "tolerate": f}
        schedules[f"one straggler, f = {f}"] = Schedule(30, devices, (1.7, 0.2, 0.2, 0.2))
    schedules.update(islice(_schedules_with_margin(), random_count))

    print("| schedule | same rounds | missing replies | real | simulated | ratio |")
    print("|---|--:|--:|--:|--:|--:|")
    agree = True
    for name, schedule in schedules.items():
        real, real_s = _run(schedule, "processes")
        simulated, simulated_s = _run(schedule, "inprocess")
        same = sum(first == second for first, second in zip(real, simulated, strict=True))
        missing = sum(len(outcome.missing) for outcome in real)
        ratio = simulated_s / real_s
        agree &= same == schedule.rounds and abs(ratio - 1) <= _MAX_DEADLINE_ERROR

        times = f"{real_s:.1f} s | {simulated_s:.1f} s | {ratio:.2f}"
        print(f"| {name} | {same} of {schedule.rounds} | {missing} | {times} |", flush=True)
    return agree


def random_schedule(seed: int) -> Schedule:
    """Draw the speeds of four to six devices, some of which miss the deadline, and a policy."""
    rng = np.random.default_rng(seed)
    device_count = int(rng.integers(4, 7))
    deadline_s = round(rng.uniform(0.8, 1.4), 3)
    compute_s = rng.uniform(0.2, 0.5 * deadline_s, device_count)
    slow_count = int(rng.integers(1, 3))
    compute_s[:slow_count] = rng.uniform(0.6 * deadline_s, 3 * deadline_s, slow_count)

    devices = {
        "deadline_s": deadline_s,
        "tolerate": int(rng.integers(2)),
        "quorum": int(rng.integers(2, device_count)),
        "too_few": str(rng.choice(["repeat", "skip"])),
        "max_skipped": 1.0,
    }
    if rng.random() < 0.2:
        devices["always_await"] = [0]
    return Schedule(8, devices, tuple(compute_s.tolist()))


def simulate(schedule: Schedule) -> list[RoundRecord]:
    """Run a schedule on the simulated clock, without writing any results."""
    simulation = Simulation(prepare(read_experiment(schedule.tables())))
    records = []
    while not simulation.session.progress.is_over:
        records.append(simulation.record(simulation.run_round()))
    return records


def _schedules_with_margin() -> Iterator[tuple[str, Schedule]]:
    """Named random schedules with missing replies, whose outcome does not depend on jitter."""
    for seed in count():
        schedule = random_schedule(seed)
        outcomes = [Outcome.of(record) for record in simulate(schedule)]
        has_missing = any(outcome.missing for outcome in outcomes)
        has_step = not all(outcome.is_skipped for outcome in outcomes)
        if has_missing and has_step and _has_margin(schedule, outcomes):
            yield f"seed {seed}", schedule


def _has_margin(schedule: Schedule, outcomes: list[Outcome]) -> bool:
    rng = np.random.default_rng(0)
    for _ in range(_MARGIN_TRIALS):
        delays_s = rng.choice([0, _MARGIN_S], len(schedule.compute_s))
        delayed = schedule._replace(compute_s=tuple((schedule.compute_s + delays_s).tolist()))
        if [Outcome.of(record) for record in simulate(delayed)] != outcomes:
            return False
    return True


def _run(
    schedule: Schedule, engine: Literal["inprocess", "processes"]
) -> tuple[list[Outcome], float]:
    """The outcome of each round, and the simulated or real duration of the run in seconds."""
    with TemporaryDirectory() as directory:
        run = comlad.run(schedule.tables(), engine=engine, out=directory, progress=False)
        outcomes = [Outcome.of(record) for record in RunReader(Path(directory)).read()]
    return outcomes, run.summary["wall_seconds" if engine == "processes" else "simulated_seconds"]


if __name__ == "__main__":
    sys.exit(main())
