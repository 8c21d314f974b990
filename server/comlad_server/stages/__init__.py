"""The stages of a round that run on the server. A `Method` adds them to the devices' stages.

    aggregator → server optimizer → downlink

A stage applies a component of `comlad.algorithms` in the way that needs the least time and memory.
A round calls the stages and never asks which implementation it has. To add one, write a class in
the stage's module and select it there, for example in `round_aggregator`.

Read `_method.py` first, then `_vectors.py` and `_aggregator.py`.
"""

from comlad_server.stages._aggregator import AggregatorInput, RoundAggregator, Skipped
from comlad_server.stages._aggregator_variants import round_aggregator
from comlad_server.stages._downlink_compression import DownlinkStage
from comlad_server.stages._method import Method
from comlad_server.stages._server_optimizer import ServerOptimizer, is_finite
from comlad_server.stages._sparse import Columns
from comlad_server.stages._streaming import StreamingOptimizer
from comlad_server.stages._validation_loss import CandidateLoss, ValidationLoss
from comlad_server.stages._vectors import (
    DenseVectors,
    LazyVectors,
    MaskedVectors,
    RoundVectors,
    SparseVectors,
)

__all__ = [
    "AggregatorInput",
    "CandidateLoss",
    "Columns",
    "DenseVectors",
    "DownlinkStage",
    "LazyVectors",
    "MaskedVectors",
    "Method",
    "RoundAggregator",
    "RoundVectors",
    "ServerOptimizer",
    "Skipped",
    "SparseVectors",
    "StreamingOptimizer",
    "ValidationLoss",
    "is_finite",
    "round_aggregator",
]
