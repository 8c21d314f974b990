"""Experiments: read, validate and write their files, and load their data.

Read _experiment.py first: an `Experiment` holds every setting of a run. _toml_tables.py reads one
from a file, and `prepare` in _prepare.py loads its data and returns a run that is ready to start.
"""

from comlad.experiment._compatibility import CONFLICTS, Setup, check_compatibility
from comlad.experiment._experiment import Experiment, ExternalAttack
from comlad.experiment._features.audits import reassigns_subsets
from comlad.experiment._features.device_data import HeldOutEvaluator, secrets_of
from comlad.experiment._membership_changes import check_membership_change
from comlad.experiment._on_devices import (
    with_device_data,
    with_earlier_scales,
    with_reported_scales,
)
from comlad.experiment._prepare import method_for_layout, prepare
from comlad.experiment._prepared import PreparedRun
from comlad.experiment._presets import PRESETS
from comlad.experiment._start import model_file, read_start, read_start_buffers
from comlad.experiment._toml_tables import (
    changed_tables,
    code_directories,
    describe_default_defense,
    describe_filled_in,
    fixed_settings,
    is_experiment_key,
    python_files,
    read_attack_options,
    read_experiment,
    read_experiment_file,
    replaces_table,
    selects_external_attack,
    with_kept_tolerance,
    write_experiment,
)
from comlad.experiment._warnings import experiment_warnings, run_warnings

__all__ = [
    "CONFLICTS",
    "PRESETS",
    "Experiment",
    "ExternalAttack",
    "HeldOutEvaluator",
    "PreparedRun",
    "Setup",
    "changed_tables",
    "check_compatibility",
    "check_membership_change",
    "code_directories",
    "describe_default_defense",
    "describe_filled_in",
    "experiment_warnings",
    "fixed_settings",
    "is_experiment_key",
    "method_for_layout",
    "model_file",
    "prepare",
    "python_files",
    "read_attack_options",
    "read_experiment",
    "read_experiment_file",
    "read_start",
    "read_start_buffers",
    "reassigns_subsets",
    "replaces_table",
    "run_warnings",
    "secrets_of",
    "selects_external_attack",
    "with_device_data",
    "with_earlier_scales",
    "with_kept_tolerance",
    "with_reported_scales",
    "write_experiment",
]
