"""The stages of a training round. A `Method` holds one implementation of each.

    downlink → start → local update → estimator → compressor → aggregator → server optimizer

A round calls the stages and never asks which implementation it has. To add one, write a class
in the stage's module and select it in `device_method` or `round_aggregator`. New settings go into
the stage's table, and into `comlad.wire.Welcome` if it runs on devices.

Read `_method.py` first: it defines `Method` and selects the stages that run on a device.
"""

from comlad.method._aggregator import (
    AggregatorInput,
    Collector,
    RoundAggregator,
    Skipped,
    round_aggregator,
)
from comlad.method._downlink import (
    MAX_UPDATES,
    Downlink,
    DownlinkStage,
    SentModel,
    model_checksum,
)
from comlad.method._failure import Failure, FailureReason
from comlad.method._local_steps import COUNTER_NAMES, Local
from comlad.method._local_update import (
    LocalResult,
    LocalUpdate,
    ScriptResult,
    Scripts,
    ScriptUpdate,
    SiteEvaluator,
    TrainedModel,
)
from comlad.method._method import (
    MASK_KEY_BYTES,
    DeviceMethod,
    Method,
    StateLayout,
    device_method,
    split_keys,
)
from comlad.method._script_settings import ScriptSettings
from comlad.method._server_optimizer import ServerOptimizer, is_finite
from comlad.method._start import OverlappedStart
from comlad.method._streaming import StreamingOptimizer
from comlad.method._tasks import Sampling, Steps, TaskBatch
from comlad.method._validation import CandidateLoss, ValidationLoss

__all__ = [
    "COUNTER_NAMES",
    "MASK_KEY_BYTES",
    "MAX_UPDATES",
    "AggregatorInput",
    "CandidateLoss",
    "Collector",
    "DeviceMethod",
    "Downlink",
    "DownlinkStage",
    "Failure",
    "FailureReason",
    "Local",
    "LocalResult",
    "LocalUpdate",
    "Method",
    "OverlappedStart",
    "RoundAggregator",
    "Sampling",
    "ScriptResult",
    "ScriptSettings",
    "ScriptUpdate",
    "Scripts",
    "SentModel",
    "ServerOptimizer",
    "SiteEvaluator",
    "Skipped",
    "StateLayout",
    "Steps",
    "StreamingOptimizer",
    "TaskBatch",
    "TrainedModel",
    "ValidationLoss",
    "device_method",
    "is_finite",
    "model_checksum",
    "round_aggregator",
    "split_keys",
]
