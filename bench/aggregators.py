"""Speed of every aggregator and pre-aggregator, compared with byzfl's numpy version."""

from collections.abc import Callable, Sequence
from functools import partial
from importlib.util import find_spec
from typing import Any

import numpy as np
from numpy.typing import NDArray
from threadpoolctl import threadpool_limits

from bench.byzfl import load_byzfl
from bench.page import Cell, Topic
from bench.timing import median_seconds
from comlad.aggregation import AGGREGATORS, PREAGGREGATORS, Context

__all__ = ["measure"]

_COUNT, _BYZANTINE, _DIMENSION = 20, 4, 10**5

_TEXT = f"""\
{_COUNT} vectors of {_DIMENSION:,} float64 numbers, f = {_BYZANTINE}; CPU time. Speeds are
relative to reading all vectors once, and to the same rule in numpy by byzfl 0.0.11 if that has
it."""

# Rules of comlad and the equivalent ones of byzfl, if any; ... stands for f.
_RULES: tuple[tuple[dict[str, Any], str, dict[str, Any]], ...] = (
    ({"kind": "mean"}, "Average", {}),
    ({"kind": "median"}, "Median", {}),
    ({"kind": "trimmed-mean"}, "TrMean", {"f": ...}),
    ({"kind": "meamed"}, "Meamed", {"f": ...}),
    ({"kind": "phocas"}, "", {}),
    (
        {"kind": "geometric-median", "iterations": 3, "smoothing": 0.1, "start": "zero"},
        "GeometricMedian",
        {"nu": 0.1, "T": 3},
    ),
    ({"kind": "geometric-median"}, "", {}),
    ({"kind": "krum", "neighbors": "n-f-1"}, "Krum", {"f": ...}),
    ({"kind": "multi-krum", "neighbors": "n-f-1"}, "MultiKrum", {"f": ...}),
    ({"kind": "bulyan"}, "", {}),
    ({"kind": "mda"}, "MDA", {"f": ...}),
    ({"kind": "mda", "exact": False}, "", {}),
    ({"kind": "smea"}, "", {}),  # byzfl copies each of 4845 subsets
    ({"kind": "caf"}, "CAF", {"f": ...}),
    ({"kind": "monna", "trusted": 0}, "MoNNA", {"f": ..., "idx": 0}),
    (
        {"kind": "centered-clipping", "radius": 100.0, "iterations": 1},
        "CenteredClipping",
        {"L": 1, "tau": 100.0},
    ),
    ({"kind": "faba"}, "", {}),
    ({"kind": "maximum-correntropy"}, "", {}),
    ({"kind": "norm-thresholding"}, "", {}),
    ({"kind": "nnm"}, "NNM", {"f": ...}),
    ({"kind": "bucketing", "size": 2}, "Bucketing", {"s": 2}),
    ({"kind": "clipping", "limit": 2.0}, "Clipping", {"c": 2.0}),
    ({"kind": "arc"}, "ARC", {"f": ...}),
)
# Rules of byzfl that overwrite their input; their time includes a copy, since comlad keeps it.
_OVERWRITE = {"Clipping", "ARC"}

_Rule = Callable[[NDArray[Any]], Any]


def measure(quick: bool) -> Topic:
    """Time all rules on the same random vectors."""
    vectors = np.random.default_rng(0).standard_normal((_COUNT, _DIMENSION))
    has_byzfl = find_spec("byzfl") is not None
    rows: list[Sequence[Cell]] = []
    with threadpool_limits(1):
        for table, name, parameters in _RULES:
            rules: list[_Rule] = [np.sum, _comlad_rule(table)]
            if has_byzfl and name:
                rules.append(_byzfl_rule(name, parameters))
            programs = [partial(rule, vectors) for rule in rules]
            reading, own, *others = median_seconds(programs, 3 if quick else 7)
            beside_byzfl = others[0] / own if others else ""
            rows.append((_label(table), 1e3 * own, reading / own, beside_byzfl))
    text = _TEXT if has_byzfl else f"{_TEXT} byzfl was not installed."
    return Topic("Aggregation rules", text, ("", "ms", "reading", "byzfl"), rows)


def _label(table: dict[str, Any]) -> str:
    kind, *options = table.items()
    return ", ".join([f"`{kind[1]}`", *(f"{key} = {value}" for key, value in options)])


def _comlad_rule(table: dict[str, Any]) -> _Rule:
    family = AGGREGATORS if table["kind"] in AGGREGATORS.builtin else PREAGGREGATORS
    rule, devices = family.read(table), tuple(range(_COUNT))
    return lambda vectors: rule(vectors, Context(_BYZANTINE, np.random.default_rng(0), devices))


def _byzfl_rule(name: str, parameters: dict[str, Any]) -> _Rule:
    kind = next(getattr(module, name) for module in load_byzfl() if hasattr(module, name))
    given = {key: _BYZANTINE if value is ... else value for key, value in parameters.items()}

    def call(vectors: NDArray[np.floating]) -> object:
        # A new object for each call: one rule keeps state between calls.
        return kind(**given)(vectors.copy() if name in _OVERWRITE else vectors)

    return call
