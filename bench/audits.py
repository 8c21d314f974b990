"""The time of runs with and without audits, and the rounds until all Byzantine devices are out.

python -m bench.audits [digits | cnn | rounds]    # default: digits and cnn
"""

import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np
from numpy.random import Generator

from bench.page import Cell, Topic
from comlad.audit import Draw, expected_rounds
from comlad.experiment import Audit, prepare, read_experiment
from comlad_lab.run import Engine, run_prepared

__all__ = ["measure", "rounds_until_all_are_out"]

# Nobody attacks: a run is faster once devices are out. Both sides have the same rule and tasks.
_COMMON: dict[str, Any] = {
    "coding": {"tasks": "redrawn"},
    "compressor": {"kind": "random-sparsification", "keep": 0.3},
    "aggregator": {"kind": "mean", "before": [{"kind": "arc"}]},
    "step": {"learning_rate": 0.1},
}
# The tables, the devices in a process, and the number of pairs of runs.
_SETTINGS: dict[str, tuple[dict[str, Any], int, int]] = {
    "digits": (
        {
            "rounds": 400,
            "devices": {"count": 10, "tolerate": 3},
            "problem": {"kind": "softmax-regression"},
        },
        1,
        2,
    ),
    "cnn": (
        {
            "rounds": 60,
            "devices": {"count": 13, "tolerate": 3},
            "problem": {"kind": "torch", "model": "cnn", "data": "digits", "device": "cpu"},
            "sampling": {"batch_size": 25},
        },
        7,
        2,
    ),
}
_TRIALS = 400
_TEXT = """\
Milliseconds a round without and with [audits](audits.md), one a round and those at the end: softmax
regression on the digits with 10 devices and 400 rounds, and a CNN with 13 devices and 60 rounds.
The ratio is the median over pairs of runs, and so need not be that of the two medians."""


def measure(quick: bool, names: Sequence[str] = ()) -> Topic:
    """Measure some settings; by default both, or only the digits if it is to be quick."""
    names = names or (["digits"] if quick else list(_SETTINGS))
    rows = [row for name in names for row in _time_ratios(name)]
    return Topic("Audits", _TEXT, ("", "without, ms", "with, ms", "ratio", "its range"), rows)


def _time_ratios(name: str) -> Iterator[tuple[Cell, ...]]:
    """A row for each engine, from runs with and without audits in turns."""
    tables, per_process, pairs = _SETTINGS[name]
    sides = [
        prepare(read_experiment(_COMMON | tables | more))
        for more in ({}, {"audit": {"per_round": 1}})
    ]
    engines: tuple[Engine, ...] = ("inprocess", "processes")
    for engine in engines:
        seconds = np.zeros((pairs, 2))
        for pair in range(pairs):
            for side in (pair % 2, 1 - pair % 2):
                with TemporaryDirectory() as out:
                    summary = run_prepared(
                        sides[side], Path(out), engine, per_process, lambda _: None
                    )
                seconds[pair, side] = summary["wall_seconds"]
        without, audited = 1000 * np.median(seconds, axis=0) / tables["rounds"]
        ratios = seconds[:, 1] / seconds[:, 0]
        spread = f"{ratios.min():.2f} to {ratios.max():.2f}"
        yield f"{name}, {engine}", float(without), float(audited), float(median(ratios)), spread


def rounds_until_all_are_out(
    devices: int, byzantine: int, share: float, rng: Generator, distance: float | None = None
) -> int:
    """Count rounds with the server's own draw, if each audit of an attack finds it.

    Args:
        devices: n.
        byzantine: l.
        share: The probability that a Byzantine device attacks in a round.
        rng: For attacks and audits.
        distance: Of an attack from the aggregate, if honest replies have 1; None: uniform draws.
    """
    table, rounds = Audit(1, closing=0, by_distance=0.0 if distance is None else 0.5), 0
    while byzantine:
        rounds += 1
        if attacks := rng.binomial(byzantine, share):  # by the devices with the first ids
            distances = dict(enumerate([distance or 0.0] * attacks + [1.0] * (devices - attacks)))
            if Draw(table, 1, rng).devices(distances, distances)[0] < attacks:
                devices, byzantine = devices - 1, byzantine - 1
    return rounds


def rounds_table() -> Iterator[str]:
    """The lines of the table in docs/audits.md."""
    yield "| Byzantine | attack in | formula | uniform draws | far attack | near attack |"
    yield "|---|---|---|---|---|---|"
    for n, byzantine, trials in ((10, 3, _TRIALS), (100, 20, _TRIALS // 10)):
        for share in (1, 0.1, 0.01):
            cells = [f"{byzantine} of {n}", f"{100 * share:.0f} % of the rounds"]
            cells.append(f"{expected_rounds(n, byzantine, share):,.0f}")
            for distance in (None, 1000.0, 0.0):
                rng = np.random.default_rng(0)
                found = [
                    rounds_until_all_are_out(n, byzantine, share, rng, distance)
                    for _ in range(trials)
                ]
                digits, error = int(np.mean(found) < 100), np.std(found, ddof=1) / trials**0.5
                cells.append(f"{np.mean(found):,.{digits}f} ± {error:,.{digits}f}")
            yield f"| {' | '.join(cells)} |"


if __name__ == "__main__":
    if sys.argv[1:] == ["rounds"]:
        print(*rounds_table(), sep="\n")
    else:
        print(measure(quick=False, names=sys.argv[1:]))
