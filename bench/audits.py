"""The time overhead of audits. `python -m bench.audits` prints how soon they catch attackers."""

from collections.abc import Iterator
from functools import partial
from typing import Any

import numpy as np
from numpy.random import Generator

import comlad
from bench.cluster import run
from bench.page import Cell, Section
from comlad.audit import Audit, Draw, expected_rounds
from comlad.process.allocator import keep_freed_memory

# Nobody attacks, because excluding devices would make the audited run faster.
_DIGITS: dict[str, Any] = {
    "rounds": 400,
    "devices": {"count": 10, "tolerate": 3},
    "problem": {"kind": "softmax-regression"},
    "coding": {"tasks": "redrawn"},
    "compressor": {"kind": "random-sparsification", "keep": 0.3},
    "aggregator": {"kind": "mean", "before": [{"kind": "arc"}]},
    "step": {"learning_rate": 0.1},
}
_CNN = _DIGITS | {
    "rounds": 60,
    "devices": {"count": 13, "tolerate": 3},
    "problem": {"kind": "torch", "model": "cnn", "data": "digits", "device": "cpu"},
    "sampling": {"batch_size": 25},
}


def measure(quick: bool) -> Section:
    """Time both engines with and without audits."""
    keep_freed_memory()  # as in `comlad run`
    rows: list[tuple[Cell, ...]] = []
    cases = [("digits", _DIGITS, 1), ("cnn", _CNN, 7)]
    for name, tables, per_process in cases[: 1 if quick else None]:
        for engine in ("inprocess", "processes"):
            milliseconds = [0.0, 0.0]
            for audited in (False, True, True, False):
                each = tables | ({"audit": {"per_round": 1}} if audited else {})
                in_process = engine == "inprocess"
                summary = comlad.run(each).summary if in_process else run(each, per_process)
                milliseconds[audited] += 1e3 * summary["wall_seconds"] / tables["rounds"] / 2
            rows.append((f"{name}, {engine}", *milliseconds, milliseconds[1] / milliseconds[0]))
    columns = ("", "ms per round without", "ms per round with", "ratio")
    return Section("Audits", columns, rows)


def rounds_to_exclude_all(
    devices: int, byzantine: int, share: float, rng: Generator, distance: float | None = None
) -> int:
    """Simulate the server's audit sampling, assuming that every audited attack is detected.

    Args:
        share: The probability that a Byzantine device attacks in a round.
        distance: An attack's distance from the aggregate, where honest updates have distance 1.
            None samples uniformly.
    """
    table, rounds = Audit(1, closing=0, by_distance=0.0 if distance is None else 0.5), 0
    while byzantine:
        rounds += 1
        if attacks := rng.binomial(byzantine, share):  # the attackers have the lowest IDs
            distances = dict(enumerate([distance or 0.0] * attacks + [1.0] * (devices - attacks)))
            if Draw(table, 1, rng).devices(distances, distances)[0] < attacks:
                devices, byzantine = devices - 1, byzantine - 1
    return rounds


def rounds_table() -> Iterator[str]:
    """The lines of the table in docs/guides/audits.md."""
    yield "| Byzantine | attack in | formula | uniform draws | far attack | near attack |"
    yield "|---|---|---|---|---|---|"
    for n, byzantine, trials in ((10, 3, 400), (100, 20, 40)):
        for share in (1, 0.1, 0.01):
            cells = [f"{byzantine} of {n}", f"{100 * share:.0f} % of the rounds"]
            cells.append(f"{expected_rounds(n, byzantine, share):,.0f}")
            for distance in (None, 1000.0, 0.0):
                rng = np.random.default_rng(0)
                trial = partial(rounds_to_exclude_all, n, byzantine, share, rng, distance)
                found = [trial() for _ in range(trials)]
                digits, error = int(np.mean(found) < 100), np.std(found, ddof=1) / trials**0.5
                cells.append(f"{np.mean(found):,.{digits}f} ± {error:,.{digits}f}")
            yield f"| {' | '.join(cells)} |"


if __name__ == "__main__":
    print(*rounds_table(), sep="\n")
