"""Cost per device of a hundred and of a thousand devices in four processes."""

from collections.abc import Iterator
from typing import Any

from bench.cluster import run
from bench.page import Topic
from bench.settings import LEARNING_RATE, SETTINGS

__all__ = ["measure"]

_PROCESSES, _DIMENSION = 4, 100
_SIZES = {100: 300, 1000: 30}  # devices and rounds: the same number of messages
_LABELS = {"mean": "mean, dense float64", "com-lad": "Com-LAD, d = 3, 30 % kept, trimmed mean"}

_TEXT = f"""\
All devices are honest and share {_PROCESSES} processes (`--per-process`); Q = {_DIMENSION}. Speeds
are those of one device, relative to the run with 100. NNM is left out, since the distances between
all pairs of vectors grow with the square of their number."""


def measure(quick: bool) -> Topic:
    """Compare runs of 100 and of 1000 devices, for both settings."""
    rows = []
    for setting, label in _LABELS.items():
        times = list(_microseconds(setting))
        for count, own in zip(_SIZES, times, strict=True):
            rows.append((label, count, own * count / 1000, own, times[0] / own))
    columns = ("", "devices", "ms per round", "µs per device", "relative speed")
    return Topic("Many devices", _TEXT, columns, rows)


def _microseconds(setting: str) -> Iterator[float]:
    """The time of a round per device, for each number of devices."""
    for count, rounds in _SIZES.items():
        tables: dict[str, Any] = {
            "name": "bench-many-devices",
            "rounds": rounds,
            "devices": {"count": count},
            "problem": {"kind": "linear-regression", "dimension": _DIMENSION},
            "step": {"learning_rate": LEARNING_RATE / _DIMENSION},
            **SETTINGS[setting],
        }
        if setting == "com-lad":
            tables["aggregator"] = {"kind": "trimmed-mean", "trim": 0.2}
        summary = run(tables, per_process=count // _PROCESSES)
        yield 1e6 * summary["wall_seconds"] / rounds / count
