"""Keep the settings with which a saved run started, even if comlad's defaults have changed.

A run's resolved.toml records its defaults, except for the split. A record that names no version of
comlad is from 0.5.0, which sorted labeled images by label.
"""

from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from comlad.algorithms.compression import Identity, chain_stages
from comlad.config import read_record, without_removed_keys
from comlad.errors import ConfigError
from comlad.experiment._experiment import Experiment
from comlad.experiment._saved_paths import with_plugins_of
from comlad.experiment._toml_tables import read_experiment, write_experiment
from comlad.problems import LanguageModel
from comlad.problems.datasets import SampleData, is_on_devices, is_table_file

# The tables whose defaults have changed. An adaptive attack's defaults include the aggregator.
_CHANGED_TABLES = ("coding", "estimator", "aggregator", "attack")
# The tables that decide the float type of the updates.
_UPLINK_TABLES = ("coding", "compressor")


def with_saved_defaults(experiment: Experiment, directory: Path) -> Experiment:
    """Return the experiment with the defaults of the run that it resumes in `directory`.

    A setting that the user has changed keeps its new value, so that the checkpoint can refuse it.
    The experiment is returned as it is unless the directory records a run with the same seed.
    """
    try:
        record = read_record(directory)
        for name in ("resolved", "chosen"):
            record[name] = with_plugins_of(experiment, record[name])
        saved = read_experiment(rerun_tables(record, directory), directory)
        # The user's original settings, with today's defaults.
        rederived = read_experiment(without_removed_keys(record["chosen"]), directory)
    except ConfigError:
        return experiment
    if saved.seed != experiment.seed:
        return experiment

    changes = {
        name: getattr(saved, name)
        for name in _CHANGED_TABLES
        if _has_same_table(experiment, rederived, name)
    }

    # Up to version 0.6.0, the identity compressor sent float64 gradients as float64.
    has_same_uplink = all(_has_same_table(experiment, rederived, name) for name in _UPLINK_TABLES)
    if has_same_uplink and chain_stages(saved.compressor)[-1] == Identity("float64"):
        changes["compressor"] = saved.compressor

    problem = experiment.problem
    is_same_problem = experiment.chosen["problem"] == rederived.chosen["problem"]
    if is_same_problem and isinstance(problem, SampleData):
        assert isinstance(saved.problem, SampleData)
        if problem.split != saved.problem.split:  # a language model's split cannot be replaced
            changes["problem"] = replace(problem, split=saved.problem.split)
    return replace(experiment, **changes)


def read_rerun_tables(directory: Path) -> dict[str, Any]:
    """Read the tables that repeat a saved run; raises ConfigError if they are unreadable."""
    return rerun_tables(read_record(directory), directory)


def rerun_tables(record: Mapping[str, Any], directory: Path) -> dict[str, Any]:
    """The tables that repeat a run, given the contents and the directory of its resolved.toml.

    Raises:
        ConfigError: The split of an old run depends on its data, which cannot be read.
    """
    tables = without_removed_keys(record["resolved"])
    if "version" not in record and _was_sorted_by_default(read_experiment(tables, directory)):
        tables["problem"] = tables["problem"] | {"split": "label"}
    return tables


def _has_same_table(first: Experiment, second: Experiment, name: str) -> bool:
    """Return True if a table is the same in both experiments, as written and with its defaults."""
    if first.chosen.get(name) != second.chosen.get(name):
        return False
    return write_experiment(first).get(name) == write_experiment(second).get(name)


def _was_sorted_by_default(experiment: Experiment) -> bool:
    """Return True if the experiment classifies images, and does not say how to split them."""
    problem = experiment.problem
    if not isinstance(problem, SampleData) or problem.split is not None:
        return False
    if is_on_devices(problem) or is_table_file(problem.data) or isinstance(problem, LanguageModel):
        return False
    if problem.classes is None and problem.accepts_real_labels():
        return False

    samples = problem.read_with_test_set(experiment.devices.count)
    samples = problem.unscaled_encoding(samples).arranged(problem.data, samples)
    return samples.features.ndim > 2 and samples.labels.ndim == 1
