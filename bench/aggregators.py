"""The speed of every aggregator and pre-aggregator, compared with ByzFL's numpy versions."""

from collections.abc import Callable, Sequence
from functools import partial
from importlib.util import find_spec
from typing import Any

import numpy as np
from numpy.typing import NDArray
from threadpoolctl import threadpool_limits

from bench.byzfl import load_byzfl
from bench.page import Cell, Section
from bench.timing import median_seconds
from comlad.aggregation import AGGREGATORS, PREAGGREGATORS, Context

_COUNT, _F, _DIMENSION = 20, 4, 10**5


# Each aggregator's settings, and ByzFL's equivalent class and parameters, if any.
_CASES: tuple[tuple[dict[str, Any], str, dict[str, Any]], ...] = (
    ({"kind": "mean"}, "Average", {}),
    ({"kind": "median"}, "Median", {}),
    ({"kind": "trimmed-mean"}, "TrMean", {"f": _F}),
    ({"kind": "meamed"}, "Meamed", {"f": _F}),
    ({"kind": "phocas"}, "", {}),
    (
        {"kind": "geometric-median", "iterations": 3, "smoothing": 0.1, "start": "zero"},
        "GeometricMedian",
        {"nu": 0.1, "T": 3},
    ),
    ({"kind": "geometric-median"}, "", {}),
    ({"kind": "krum", "neighbors": "n-f-1"}, "Krum", {"f": _F}),
    ({"kind": "multi-krum", "neighbors": "n-f-1"}, "MultiKrum", {"f": _F}),
    ({"kind": "bulyan"}, "", {}),
    ({"kind": "mda"}, "MDA", {"f": _F}),
    ({"kind": "mda", "exact": False}, "", {}),
    ({"kind": "smea"}, "", {}),  # ByzFL's is too slow: it copies each of 4845 subsets
    ({"kind": "caf"}, "CAF", {"f": _F}),
    ({"kind": "monna", "trusted": 0}, "MoNNA", {"f": _F, "idx": 0}),
    (
        {"kind": "centered-clipping", "radius": 100.0, "iterations": 1},
        "CenteredClipping",
        {"L": 1, "tau": 100.0},
    ),
    ({"kind": "faba"}, "", {}),
    ({"kind": "maximum-correntropy"}, "", {}),
    ({"kind": "norm-thresholding"}, "", {}),
    ({"kind": "nnm"}, "NNM", {"f": _F}),
    ({"kind": "bucketing", "size": 2}, "Bucketing", {"s": 2}),
    ({"kind": "clipping", "limit": 2.0}, "Clipping", {"c": 2.0}),
    ({"kind": "arc"}, "ARC", {"f": _F}),
)
# These ByzFL classes overwrite their input. Their time includes a copy, because comlad does not.
_OVERWRITE = {"Clipping", "ARC"}

_Aggregator = Callable[[NDArray[Any]], Any]


def measure(quick: bool) -> Section:
    """Time all aggregators on the same random vectors."""
    vectors = np.random.default_rng(0).standard_normal((_COUNT, _DIMENSION))
    has_byzfl = find_spec("byzfl") is not None
    rows: list[Sequence[Cell]] = []
    with threadpool_limits(1):
        for table, name, parameters in _CASES:
            functions: list[_Aggregator] = [_comlad(table)]
            if has_byzfl and name:
                functions.append(_byzfl(name, parameters))
            programs = [partial(function, vectors) for function in functions]
            own, *others = median_seconds(programs, 3 if quick else 7)
            speedup = others[0] / own if others else ""
            rows.append((_label(table), 1e3 * own, speedup))
    return Section("Aggregators", ("", "ms", "speedup vs. ByzFL"), rows)


def _label(table: dict[str, Any]) -> str:
    kind, *options = table.items()
    return ", ".join([f"`{kind[1]}`", *(f"{key} = {value}" for key, value in options)])


def _comlad(table: dict[str, Any]) -> _Aggregator:
    family = AGGREGATORS if table["kind"] in AGGREGATORS.builtin else PREAGGREGATORS
    function, devices = family.read(table), tuple(range(_COUNT))
    return lambda vectors: function(vectors, Context(_F, np.random.default_rng(0), devices))


def _byzfl(name: str, parameters: dict[str, Any]) -> _Aggregator:
    kind = next(getattr(module, name) for module in load_byzfl() if hasattr(module, name))
    # Create a new object for each call, because CenteredClipping keeps state.
    return lambda vectors: kind(**parameters)(vectors.copy() if name in _OVERWRITE else vectors)
