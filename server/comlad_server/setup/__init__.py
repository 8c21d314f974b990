"""Set up a run: load an experiment's data, check it, and build the stages of its rounds.

Read `_prepare.py` first: `prepare` returns a `PreparedRun`, which is ready to start. Each optional
feature has a module in `_features`.
"""

from comlad_server.setup._checks import check_weights
from comlad_server.setup._description import describe_data, describe_run
from comlad_server.setup._distribution import data_digests_for, subsets_for, training_data
from comlad_server.setup._features.local_training import sends_model_changes
from comlad_server.setup._features.scripts import check_local_devices
from comlad_server.setup._membership_changes import check_membership_change
from comlad_server.setup._prepare import load_objective, method_for_layout, prepare
from comlad_server.setup._prepared import PreparedRun
from comlad_server.setup._start import model_file, read_start, start_tables

__all__ = [
    "PreparedRun",
    "check_local_devices",
    "check_membership_change",
    "check_weights",
    "data_digests_for",
    "describe_data",
    "describe_run",
    "load_objective",
    "method_for_layout",
    "model_file",
    "prepare",
    "read_start",
    "sends_model_changes",
    "start_tables",
    "subsets_for",
    "training_data",
]
