"""Compressed, coded, Byzantine-robust distributed training.

    result = comlad.run("digits.toml", {"step.learning_rate": 0.1})
    comparison = comlad.study("compare.toml")
    byzantine = comlad.attack(honest, "alie", f=4)
    update = comlad.aggregate([*honest, *byzantine], "krum", f=4)

The packages below this one are pure functions of configuration, state and messages: no socket,
clock, thread or global randomness. `comlad.experiment` reads what is to be run, `comlad.engine`
runs a round of it, `comlad.wire` turns its values into bytes and distrusts the bytes of others. The
parts of an experiment are in `problems`, `coding`, `estimators`, `compression`, `attacks`,
`aggregation` and `steps`.
"""

from importlib import import_module
from typing import TYPE_CHECKING

__all__ = [
    "FinishedRun",
    "FinishedStudy",
    "aggregate",
    "attack",
    "errors",
    "results",
    "run",
    "study",
]

__version__ = "0.1.0"

# Imported when first used, so that a device loads none of them. `comlad_lab` is the one
# exception to the layers.
_SOURCES = {
    "aggregate": "comlad.aggregation",
    "attack": "comlad.attacks",
    **dict.fromkeys(("FinishedRun", "FinishedStudy", "run", "study"), "comlad_lab.api"),
}

if TYPE_CHECKING:
    from comlad import errors, results
    from comlad.aggregation import aggregate
    from comlad.attacks import attack
    from comlad_lab.api import FinishedRun, FinishedStudy, run, study
else:

    def __getattr__(name: str) -> object:
        if name in _SOURCES:
            return getattr(import_module(_SOURCES[name]), name)
        if name in __all__:
            return import_module(f"comlad.{name}")
        raise AttributeError(f"module 'comlad' has no attribute {name!r}")

    def __dir__() -> list[str]:
        return [*{*globals(), *__all__}]
