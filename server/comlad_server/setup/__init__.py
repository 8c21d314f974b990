"""Set up a run: load an experiment's data, check it, and build the stages of its rounds.

Read `_prepare.py` first: `prepare` returns a `PreparedRun`, which is ready to start. Each optional
feature has a module in `_features`.
"""

from comlad_server.setup._features.audits import reassigns_subsets
from comlad_server.setup._membership_changes import check_membership_change
from comlad_server.setup._on_devices import (
    with_device_data,
    with_earlier_scales,
    with_remote_data,
    with_reported_scales,
)
from comlad_server.setup._prepare import method_for_layout, prepare
from comlad_server.setup._prepared import PreparedRun
from comlad_server.setup._start import model_file, read_start, read_start_buffers
from comlad_server.setup._warnings import experiment_warnings

__all__ = [
    "PreparedRun",
    "check_membership_change",
    "experiment_warnings",
    "method_for_layout",
    "model_file",
    "prepare",
    "read_start",
    "read_start_buffers",
    "reassigns_subsets",
    "with_device_data",
    "with_earlier_scales",
    "with_remote_data",
    "with_reported_scales",
]
