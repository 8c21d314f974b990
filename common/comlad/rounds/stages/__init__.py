"""The stages of a round that run on a device. A `DeviceMethod` holds one of each.

    downlink → start → local update → estimator → compressor

A round calls the stages and never asks which implementation it has. To add one, write a class in
the stage's module and select it in `device_method`. New settings go into the stage's table, and
into `comlad.wire.Welcome`. The remaining stages are in `comlad_server.stages`.

Read `_method.py` first.
"""

from comlad.rounds.stages._downlink import (
    MAX_UPDATES,
    Downlink,
    ModelUpdate,
    SentModel,
    model_checksum,
)
from comlad.rounds.stages._failure import Failure, FailureReason
from comlad.rounds.stages._local_steps import Local, optimizer_tensors
from comlad.rounds.stages._local_update import (
    LocalResult,
    LocalUpdate,
    ScriptResult,
    ScriptUpdate,
    TrainedModel,
)
from comlad.rounds.stages._method import (
    DeviceMethod,
    StateLayout,
    compressor_for_model,
    device_method,
    rows_share_mask,
    split_keys,
)
from comlad.rounds.stages._script_settings import ScriptSettings
from comlad.rounds.stages._signs import Signs, ignored_setting_notice, skipped_decay_notice
from comlad.rounds.stages._start import OverlappedStart
from comlad.rounds.stages._tasks import Sampling, Steps, TaskBatch

__all__ = [
    "MAX_UPDATES",
    "DeviceMethod",
    "Downlink",
    "Failure",
    "FailureReason",
    "Local",
    "LocalResult",
    "LocalUpdate",
    "ModelUpdate",
    "OverlappedStart",
    "Sampling",
    "ScriptResult",
    "ScriptSettings",
    "ScriptUpdate",
    "SentModel",
    "Signs",
    "StateLayout",
    "Steps",
    "TaskBatch",
    "TrainedModel",
    "compressor_for_model",
    "device_method",
    "ignored_setting_notice",
    "model_checksum",
    "optimizer_tensors",
    "rows_share_mask",
    "skipped_decay_notice",
    "split_keys",
]
