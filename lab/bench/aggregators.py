"""The speed of every aggregator and pre-aggregator, compared with ByzFL's numpy versions."""

from functools import partial
from importlib.util import find_spec
from typing import Any

import numpy as np
from threadpoolctl import threadpool_limits

from bench.byzfl import load_byzfl
from bench.harness import Rows, median_seconds
from comlad.algorithms.aggregation import AGGREGATORS, PREAGGREGATORS, Context
from comlad.config import parse_overrides, with_overrides

_COUNT = 20
_F = 4
_DIMENSION = 10**5
_WEISZFELD = "iterations = 3, smoothing = 0.1, start = zero"
# Each aggregator's kind and settings, and ByzFL's equivalent class and parameters, if any.
_CASES: dict[str, tuple[str, dict[str, Any]] | None] = {
    "mean": ("Average", {}),
    "median": ("Median", {}),
    "trimmed-mean": ("TrMean", {"f": _F}),
    "meamed": ("Meamed", {"f": _F}),
    "phocas": None,
    f"geometric-median, {_WEISZFELD}": ("GeometricMedian", {"nu": 0.1, "T": 3}),
    "geometric-median": None,
    "krum, neighbors = n-f-1": ("Krum", {"f": _F}),
    "multi-krum, neighbors = n-f-1": ("MultiKrum", {"f": _F}),
    "bulyan": None,
    "mda": ("MDA", {"f": _F}),
    "mda, exact = false": None,
    "smea": None,  # ByzFL's is too slow: it copies each of 4845 subsets
    "caf": ("CAF", {"f": _F}),
    "monna, trusted = 0": ("MoNNA", {"f": _F, "idx": 0}),
    "centered-clipping, radius = 100.0, iterations = 1": ("CenteredClipping", {"L": 1, "tau": 1e2}),
    "faba": None,
    "maximum-correntropy": None,
    "norm-thresholding": None,
    "nnm": ("NNM", {"f": _F}),
    "bucketing, size = 2": ("Bucketing", {"s": 2}),
    "clipping, limit = 2.0": ("Clipping", {"c": 2.0}),
    "arc": ("ARC", {"f": _F}),
}
# These ByzFL classes overwrite their input. Their time includes a copy, because comlad does not.
_OVERWRITE = {"Clipping", "ARC"}


def measure() -> Rows:
    vectors = np.random.default_rng(0).standard_normal((_COUNT, _DIMENSION))
    byzfl_classes: dict[str, Any] = {}
    if find_spec("byzfl"):
        for module in load_byzfl():
            byzfl_classes.update(vars(module))
    threadpool_limits(1)

    def run_comlad(component: Any) -> None:
        context = Context(f=_F, generator=np.random.default_rng(0), devices=tuple(range(_COUNT)))
        component(vectors, context)

    def run_byzfl(name: str, parameters: dict[str, Any]) -> None:
        # Create a new object for each call, because CenteredClipping keeps state.
        component = byzfl_classes[name](**parameters)
        component(vectors.copy() if name in _OVERWRITE else vectors)

    yield "", "ms", "speedup vs. ByzFL"
    for label, equivalent in _CASES.items():
        kind, *settings = label.replace(" ", "").split(",")
        registry = AGGREGATORS if kind in AGGREGATORS.builtin else PREAGGREGATORS
        component = registry.read(with_overrides({"kind": kind}, parse_overrides(settings)))
        functions = [partial(run_comlad, component)]
        if equivalent and byzfl_classes:
            name, parameters = equivalent
            functions.append(partial(run_byzfl, name, parameters))

        seconds = median_seconds(functions, repeat=7)
        speedup = seconds[1] / seconds[0] if len(seconds) > 1 else ""
        yield label.replace(kind, f"`{kind}`"), 1e3 * seconds[0], speedup
