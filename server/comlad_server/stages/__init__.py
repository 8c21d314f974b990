"""The stages of a round that run on the server. A `Method` adds them to the devices' stages.

    aggregator → server optimizer → downlink

A stage applies a component of `comlad.algorithms` in the way that needs the least time and memory.
A round calls the stages and never asks which implementation it has. To add one, write a class in
the stage's module and select it there, for example in `round_aggregator`.

Read `_method.py` first, then `_aggregator.py`.
"""

from comlad_server.stages._aggregator import (
    AggregatorInput,
    Collector,
    RoundAggregator,
    Skipped,
    round_aggregator,
)
from comlad_server.stages._downlink_compression import DownlinkStage
from comlad_server.stages._method import Method
from comlad_server.stages._server_optimizer import ServerOptimizer, is_finite
from comlad_server.stages._streaming import StreamingOptimizer
from comlad_server.stages._validation_loss import CandidateLoss, ValidationLoss

__all__ = [
    "AggregatorInput",
    "CandidateLoss",
    "Collector",
    "DownlinkStage",
    "Method",
    "RoundAggregator",
    "ServerOptimizer",
    "Skipped",
    "StreamingOptimizer",
    "ValidationLoss",
    "is_finite",
    "round_aggregator",
]
