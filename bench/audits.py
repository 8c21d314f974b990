"""The time overhead of audits."""

from typing import Any

import comlad
from bench.cluster import run
from bench.page import Cell, Section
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
