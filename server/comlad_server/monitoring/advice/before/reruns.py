"""Warnings about an experiment that reuses the saved settings of an earlier run."""

from collections.abc import Iterator, Mapping
from typing import Any

from comlad.config.saved import RESOLVED_FILE
from comlad.errors import Notice, join_names
from comlad.experiment.experiment import Experiment
from comlad.experiment.toml_tables import write_experiment

# `write_experiment` writes all of these, whereas a user's file has no reason to.
_ALWAYS_WRITTEN = ("coding", "sampling", "local", "estimator", "step", "downlink", "evaluation")
_ALWAYS_WRITTEN_DEVICE_KEYS = ("redraw", "too_few", "missing", "max_skipped")
# A server sets these keys when it starts.
_FILLED_IN_BY_SERVER = ("wait_budget",)


def derived_settings_warnings(experiment: Experiment) -> Iterator[Notice]:
    """Warn if the user's settings are the complete settings of a run, including derived ones.

    Warns:
        derived-settings-fixed: The experiment lists all settings of an earlier run, so derived
            settings, such as a preset's values, do not follow your changes.
            Fix: Start from the original experiment file, or from the run's experiment.toml.
    """
    if _lists_derived_settings(experiment.chosen):
        yield Notice(
            "derived-settings-fixed",
            "the experiment lists all settings of an earlier run, so derived settings (such as a "
            "preset's values, the default defense, and an attack's aggregator and f) do not follow "
            "your changes; to change a setting, start from the original experiment file",
        )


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


def _lists_derived_settings(tables: Mapping[str, Any]) -> bool:
    has_all_tables = all(name in tables for name in _ALWAYS_WRITTEN)
    return has_all_tables and all(key in tables["devices"] for key in _ALWAYS_WRITTEN_DEVICE_KEYS)


def _different_keys(recorded: Mapping[str, Any], current: Mapping[str, Any]) -> list[str]:
    """The dotted names of the recorded settings that now have a different value."""
    keys = []
    for name, old in recorded.items():
        new = current.get(name)
        if isinstance(old, Mapping) and isinstance(new, Mapping):
            keys += [f"{name}.{key}" for key in _different_keys(old, new)]
        elif new is None and name in _FILLED_IN_BY_SERVER:
            continue
        elif old != new:
            keys.append(name)
    return keys
