"""Experiments: reading and writing their files, checks, and loading their data."""

from comlad.experiment._audit_table import COMMITMENT_BYTES, MAX_TOLERANCE, Audit, needs_commitments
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
from comlad.experiment._experiment import Command, Experiment, experiment_warnings
from comlad.experiment._on_devices import with_device_data, with_earlier_scales, with_stated_scales
from comlad.experiment._prepare import Prepared, prepare, uncompressed
from comlad.experiment._privacy_table import (
    NO_REPORTS,
    SIMULATED,
    Privacy,
    check_delta,
    check_guarantee,
)
from comlad.experiment._run_warnings import run_warnings
from comlad.experiment._start import model_file, read_start
from comlad.experiment._toml_tables import (
    changed_tables,
    code_directories,
    python_files,
    read_experiment,
    read_experiment_file,
    with_kept_tolerance,
    write_experiment,
)

__all__ = [
    "COMMITMENT_BYTES",
    "MAX_TOLERANCE",
    "NO_REPORTS",
    "SIMULATED",
    "Audit",
    "Command",
    "Devices",
    "Downlink",
    "Evaluation",
    "Experiment",
    "Local",
    "Prepared",
    "Privacy",
    "Sampling",
    "byzantine_devices",
    "changed_tables",
    "check_delta",
    "check_guarantee",
    "code_directories",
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
