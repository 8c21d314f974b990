"""Rounds per second of ten device processes, beside minimal gRPC loops."""

from bench.cluster import run
from bench.loops import ComLad, Traffic, rounds_per_second
from bench.page import Cell, Topic
from bench.settings import DEVICES, experiment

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
_ROUNDS = ({100: 800, 100_000: 80}, {100: 300})


def measure(quick: bool) -> Topic:
    """Compare both settings at two sizes."""
    rows = []
    for setting, label in _LABELS.items():
        for dimension, rounds in _ROUNDS[quick].items():
            row = _compare(setting, dimension, rounds)
            rows.append((label, dimension, *row))
    columns = ("", "Q", "rounds per second", "bare loop", "loop with arithmetic")
    return Topic("Ten devices", _TEXT, columns, rows)


def _compare(setting: str, dimension: int, rounds: int) -> list[Cell]:
    """Rounds per second, and the speeds relative to both loops."""
    summary = run(experiment(setting, dimension, rounds))
    speed = rounds / summary["wall_seconds"]
    sizes = [summary["bytes"][way]["message"] // rounds // DEVICES for way in ("down", "up")]
    cells: list[Cell] = [speed, speed / rounds_per_second(Traffic(*sizes), rounds), ""]
    if setting == "com-lad":
        cells[-1] = speed / rounds_per_second(ComLad(dimension, round(0.3 * dimension)), rounds)
    return cells
