"""The warning about a saved experiment whose settings have changed since its run."""

from collections.abc import Iterator, Mapping
from typing import Any

from comlad.config import RESOLVED_FILE
from comlad.errors import Notice, join_names
from comlad.experiment import Experiment, write_experiment
from comlad.problems.datasets import SCALE_KEYS


def rerun_warnings(experiment: Experiment) -> Iterator[Notice]:
    """Warn if the unchanged experiment.toml of a run no longer gives the settings of that run.

    Call it on a prepared experiment, because some defaults depend on the data.

    Warns:
        saved-run-differs: A default or an input file has changed, so a run's experiment.toml no
            longer gives the settings of that run.
            Fix: To use the saved values, run its resolved.toml instead.
    """
    if experiment.recorded is None:
        return
    keys = _different_keys(experiment.recorded, write_experiment(experiment))
    if keys:
        yield Notice(
            "saved-run-differs",
            f"the saved run used a different value of {join_names(keys)}, because a default or an "
            f"input file has changed since; to use the saved values, run its {RESOLVED_FILE} "
            "instead of experiment.toml",
        )


def _different_keys(recorded: Mapping[str, Any], current: Mapping[str, Any]) -> list[str]:
    """The dotted names of the recorded settings that now have a different value."""
    keys = []
    for name, old in recorded.items():
        new = current.get(name)
        if isinstance(old, Mapping) and isinstance(new, Mapping):
            keys += [f"{name}.{key}" for key in _different_keys(old, new)]
        elif new is None and name in SCALE_KEYS:  # the devices have yet to report them
            continue
        elif old != new:
            keys.append(name)
    return keys
