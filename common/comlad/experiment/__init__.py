"""Experiments: read, validate and write their files, and load their data."""

from comlad.experiment._audit_table import COMMITMENT_BYTES, MAX_TOLERANCE, Audit, needs_commitments
from comlad.experiment._compatibility import CONFLICTS, Conflict, Setup, check_compatibility
from comlad.experiment._devices import (
    Devices,
    Downlink,
    Local,
    Sampling,
    byzantine_devices,
    describe_participants,
    draw_participants,
    process_groups,
)
from comlad.experiment._evaluation import Evaluation
from comlad.experiment._experiment import Command, Experiment
from comlad.experiment._on_devices import with_device_data, with_earlier_scales, with_stated_scales
from comlad.experiment._prepare import Prepared, prepare, uncompressed
from comlad.experiment._presets import PRESETS
from comlad.experiment._privacy_table import (
    NO_REPORTS,
    SIMULATED,
    Privacy,
    check_delta,
    check_guarantee,
)
from comlad.experiment._start import model_file, read_start
from comlad.experiment._toml_tables import (
    changed_tables,
    code_directories,
    describe_filled_in,
    python_files,
    read_experiment,
    read_experiment_file,
    with_kept_tolerance,
    write_experiment,
)
from comlad.experiment._warnings import experiment_warnings, run_warnings

__all__ = [
    "COMMITMENT_BYTES",
    "CONFLICTS",
    "MAX_TOLERANCE",
    "NO_REPORTS",
    "PRESETS",
    "SIMULATED",
    "Audit",
    "Command",
    "Conflict",
    "Devices",
    "Downlink",
    "Evaluation",
    "Experiment",
    "Local",
    "Prepared",
    "Privacy",
    "Sampling",
    "Setup",
    "byzantine_devices",
    "changed_tables",
    "check_compatibility",
    "check_delta",
    "check_guarantee",
    "code_directories",
    "describe_filled_in",
    "describe_participants",
    "draw_participants",
    "experiment_warnings",
    "model_file",
    "needs_commitments",
    "prepare",
    "process_groups",
    "python_files",
    "read_experiment",
    "read_experiment_file",
    "read_start",
    "run_warnings",
    "uncompressed",
    "with_device_data",
    "with_earlier_scales",
    "with_kept_tolerance",
    "with_stated_scales",
    "write_experiment",
]
