"""Rounds per second of ten device processes, beside minimal gRPC loops."""

from collections.abc import Iterator

from bench.cluster import run
from bench.loops import ComLad, Traffic, rounds_per_second
from bench.page import Cell, Topic
from bench.settings import DEVICES, experiment
from bench.timing import medians

__all__ = ["measure"]

_TEXT = f"""\
A server and {DEVICES} device processes on one machine, 3 of them Byzantine, train a linear model
with Q parameters. The bare loop is a gRPC server and clients in Python that exchange messages of
the same size and compute nothing. The loop with arithmetic also computes all of Com-LAD in plain
numpy, but has no checks, byte counts, logs, results or choice of methods
([loops.py](../bench/loops.py)). Speeds are relative to these."""

_LABELS = {
    "mean": "mean, dense float64",
    "com-lad": "Com-LAD, d = 3, 30 % kept, NNM + trimmed mean",
}


# The number of rounds by Q; if quick, the small one only.
_ROUNDS = ({100: 500, 100_000: 50}, {100: 300})


def measure(quick: bool) -> Topic:
    """Compare both settings at two sizes."""
    rows = []
    for setting, label in _LABELS.items():
        for dimension, rounds in _ROUNDS[quick].items():
            row = _compare(setting, dimension, rounds, 1 if quick else 2)
            rows.append((label, dimension, *row))
    columns = ("", "Q", "rounds per second", "bare loop", "loop with arithmetic")
    return Topic("Ten devices", _TEXT, columns, rows)


def _compare(setting: str, dimension: int, rounds: int, repeat: int) -> list[Cell]:
    """Rounds per second, and the speeds relative to both loops."""

    def measure() -> Iterator[float]:
        summary = run(experiment(setting, dimension, rounds))
        yield rounds / summary["wall_seconds"]
        sizes = [summary["bytes"][way]["message"] // rounds // DEVICES for way in ("down", "up")]
        yield rounds_per_second(Traffic(*sizes), rounds)
        if setting == "com-lad":
            yield rounds_per_second(ComLad(dimension, round(0.3 * dimension)), rounds)

    speed, *others = medians(measure, repeat)
    cells: list[Cell] = [speed, *(speed / other for other in others)]
    return cells if setting == "com-lad" else [*cells, ""]
