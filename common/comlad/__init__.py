"""Byzantine-robust, communication-efficient distributed training.

This package is the library that the server and the devices share. `algorithms/com_lad.py` and
`algorithms/byz_dm21.py` show each paper's algorithm on one page. `comlad.experiment` describes a
run. `comlad.rounds` is the devices' half of a round, and `comlad_server` has the other half.

docs/guides/python-api.md lists the public imports. Everything else is internal.

Examples:
    result = comlad.run("digits.toml", {"step.learning_rate": 0.1})
    comparison = comlad.study("compare.toml")
    byzantine = comlad.attack(honest, "alie", f=4)
    update = comlad.aggregate([*honest, *byzantine], "krum", f=4)
    with comlad.join(model) as run: ...  # make a training script a device
"""

from importlib import import_module

from comlad.version import __version__ as __version__

# Maps each public name to its module. The modules are imported on first use, so that a device
# process does not load them. `__init__.pyi` lists the same names for editors and type checkers.
_SOURCES = {
    "aggregate": "comlad.algorithms.aggregation",
    "attack": "comlad.algorithms.attacks",
    "join": "comlad_device.script",
    "save_initial": "comlad_device.script",
    "run": "comlad_cli.api",
    "study": "comlad_cli.api",
    "FinishedRun": "comlad_cli.api",
    "FinishedStudy": "comlad_cli.api",
    "load_results": "comlad_cli.results",
    "Claim": "comlad_cli.study.claims",
    "Comparison": "comlad_cli.study.claims",
    "RunResult": "comlad_cli.study.run_result",
    "StudyResults": "comlad_cli.study.grid",
}

__all__ = ["errors", *_SOURCES]  # noqa: PLE0604


def __getattr__(name: str) -> object:
    if name in _SOURCES:
        return getattr(import_module(_SOURCES[name]), name)
    if name in __all__:
        return import_module(f"comlad.{name}")
    raise AttributeError(f"module 'comlad' has no attribute {name!r}")


def __dir__() -> list[str]:
    return list(set(globals()) | set(__all__))
