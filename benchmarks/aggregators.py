"""The speed of every aggregator and pre-aggregator, compared with ByzFL's numpy versions."""

from dataclasses import dataclass, field
from functools import partial
from importlib.util import find_spec
from typing import Any

import numpy as np
from threadpoolctl import threadpool_limits

from benchmarks.byzfl import load_byzfl
from benchmarks.harness import Rows, median_seconds
from comlad.algorithms.aggregation import AGGREGATORS, PREAGGREGATORS, Context

_COUNT = 20
_F = 4
_DIMENSION = 10**5


@dataclass(frozen=True)
class _Case:
    """An aggregator or pre-aggregator, and ByzFL's equivalent class and parameters, if any."""

    kind: str
    settings: dict[str, Any] = field(default_factory=dict)
    byzfl: tuple[str, dict[str, Any]] | None = None

    @property
    def label(self) -> str:
        # TOML writes booleans in lowercase.
        settings = [f"{key} = {str(value).lower()}" for key, value in self.settings.items()]
        return ", ".join([f"`{self.kind}`", *settings])


_CASES = (
    _Case("mean", byzfl=("Average", {})),
    _Case("median", byzfl=("Median", {})),
    _Case("trimmed-mean", byzfl=("TrMean", {"f": _F})),
    _Case("meamed", byzfl=("Meamed", {"f": _F})),
    _Case("phocas"),
    _Case(
        "geometric-median",
        {"iterations": 3, "smoothing": 0.1, "start": "zero"},
        byzfl=("GeometricMedian", {"nu": 0.1, "T": 3}),
    ),
    _Case("geometric-median"),
    _Case("krum", {"neighbors": "n-f-1"}, byzfl=("Krum", {"f": _F})),
    _Case("multi-krum", {"neighbors": "n-f-1"}, byzfl=("MultiKrum", {"f": _F})),
    _Case("bulyan"),
    _Case("mda", byzfl=("MDA", {"f": _F})),
    _Case("mda", {"exact": False}),
    _Case("smea"),  # ByzFL's is too slow: it copies each of 4845 subsets
    _Case("caf", byzfl=("CAF", {"f": _F})),
    _Case("monna", {"trusted": 0}, byzfl=("MoNNA", {"f": _F, "idx": 0})),
    _Case(
        "centered-clipping",
        {"radius": 100.0, "iterations": 1},
        byzfl=("CenteredClipping", {"L": 1, "tau": 100.0}),
    ),
    _Case("faba"),
    _Case("maximum-correntropy"),
    _Case("norm-thresholding"),
    _Case("nnm", byzfl=("NNM", {"f": _F})),
    _Case("bucketing", {"size": 2}, byzfl=("Bucketing", {"s": 2})),
    _Case("clipping", {"limit": 2.0}, byzfl=("Clipping", {"c": 2.0})),
    _Case("arc", byzfl=("ARC", {"f": _F})),
)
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
    for case in _CASES:
        registry = AGGREGATORS if case.kind in AGGREGATORS.builtin else PREAGGREGATORS
        component = registry.read({"kind": case.kind, **case.settings})
        functions = [partial(run_comlad, component)]
        if case.byzfl and byzfl_classes:
            name, parameters = case.byzfl
            functions.append(partial(run_byzfl, name, parameters))

        seconds = median_seconds(functions, repeat=7)
        speedup = seconds[1] / seconds[0] if len(seconds) > 1 else ""
        yield case.label, 1e3 * seconds[0], speedup
