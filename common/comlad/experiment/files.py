"""Read an experiment from a file, and encode the two files in which a run saves it.

experiment.toml has only the settings that the user chose. comlad derives the rest again whenever
it reads the file, so changing a key of it equals changing that key in the original.

resolved.toml is the record of the run: its table `chosen` repeats experiment.toml, and `resolved`
has every setting that the run used. Reports, replays and resumed runs rely on it. It can be run as
it is, but it accepts no changes.

saved_paths.py explains the paths in both files.
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import tomli_w

from comlad.config.checks import error_context
from comlad.config.origins import written_in
from comlad.config.overrides import Override
from comlad.config.saved import (
    CHOSEN_HEADER,
    RESOLVED_FILE,
    RUN_FORMAT,
    format_error,
    is_record,
    is_saved_by_run,
    read_saved_tables,
    refuse_outdated_run,
    was_edited,
)
from comlad.config.toml import read_toml
from comlad.errors import Notice
from comlad.experiment.experiment import Experiment
from comlad.experiment.saved_paths import absolute_from, noting_absolute_paths, relative_to
from comlad.experiment.toml_tables import changed_tables, read_experiment, write_experiment
from comlad.version import __version__

_RECORD_HEADER = "# The record of all settings of a run. To change one, use experiment.toml.\n"


def read_experiment_file(path: Path, overrides: Sequence[Override] = ()) -> Experiment:
    """Read a TOML file and apply overrides; raises ConfigError if it cannot be used."""
    is_saved = is_saved_by_run(path)
    if is_saved or path.name == RESOLVED_FILE:
        refuse_outdated_run(path.parent)

    directory = path.parent.absolute()
    tables = read_toml(path)
    if is_record(tables) and tables.get("format") != RUN_FORMAT:
        raise format_error(tables.get("format", "unknown"), subject=f"{path} ")
    if is_record(tables) and not overrides:
        with error_context(f"{path}:"):
            experiment = read_experiment(tables["resolved"], directory)
        return replace(
            experiment.with_model_kept_in(directory),
            chosen=absolute_from(directory, tables["chosen"], experiment),
            absolute_paths=frozenset(tables.get("absolute_paths", ())),
        )

    changed = changed_tables(written_in(tables, directory), overrides)
    with error_context(f"{path}:"):
        experiment = read_experiment(changed)
    experiment = noting_absolute_paths(experiment, changed)

    has_record = is_saved and path.with_name(RESOLVED_FILE).exists()
    if has_record and changed == tables and not was_edited(directory):
        recorded = absolute_from(directory, read_saved_tables(directory), experiment)
        return replace(experiment, recorded=recorded)
    return replace(experiment, override_warnings=override_warnings(tables, overrides))


def override_warnings(tables: Mapping[str, Any], overrides: Sequence[Override]) -> list[Notice]:
    """Warn if an aggregator that the overrides select inherits the old one's pre-aggregators.

    A strong pre-aggregator such as NNM makes almost any aggregator look robust.

    Warns:
        preaggregator-kept: An override of `aggregator.kind` keeps the file's pre-aggregators, which
            can make a weak aggregator look robust.
            Fix: Also override `aggregator.before`, with `[]` or the intended list.
    """
    values = {override.key: override.value for override in overrides}
    old = tables.get("aggregator")
    if not isinstance(old, Mapping) or not old.get("before"):
        return []
    if "aggregator" in values or "aggregator.before" in values:
        return []
    kind = values.get("aggregator.kind")
    if kind is None or kind == old.get("kind"):
        return []
    notice = Notice(
        "preaggregator-kept",
        "setting aggregator.kind keeps the experiment's aggregator.before, so the result is not "
        f"that of {kind} alone; also set aggregator.before, to [] or to the intended list",
    )
    return [notice]


def encode_chosen(experiment: Experiment, directory: Path) -> bytes:
    """The contents of experiment.toml in this directory."""
    chosen = relative_to(directory, experiment.chosen, experiment)
    return (CHOSEN_HEADER + tomli_w.dumps(chosen)).encode()


def encode_resolved(experiment: Experiment, directory: Path) -> bytes:
    """The contents of resolved.toml in this directory."""
    record: dict[str, Any] = {
        "version": __version__,
        "format": RUN_FORMAT,
        "resolved": relative_to(directory, write_experiment(experiment), experiment),
        "chosen": relative_to(directory, experiment.chosen, experiment),
    }
    if experiment.absolute_paths:
        record["absolute_paths"] = sorted(experiment.absolute_paths)
    return (_RECORD_HEADER + tomli_w.dumps(record)).encode()
