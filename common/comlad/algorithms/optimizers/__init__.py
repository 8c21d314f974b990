"""Optimizers: the server's steps, and the optimizers of a device's local steps.

A server step turns the aggregate into the next model.
"""

from comlad.algorithms.optimizers._fedopt import FedAdam, FedYogi
from comlad.algorithms.optimizers._interface import (
    DependsOnRounds,
    InPlaceStep,
    Step,
    StepCapabilities,
    StepState,
)
from comlad.algorithms.optimizers._local_optimizers import (
    ENDED_DECAY,
    OPTIMIZERS,
    LocalAdamW,
    LocalStep,
    Optimizer,
)
from comlad.algorithms.optimizers._server_optimizers import (
    ENDED_SCHEDULE,
    Adam,
    NormalizedSgd,
    ScheduledStep,
    Sgd,
    StreamingSgd,
)
from comlad.plugins.registry import Registry

__all__ = [
    "ENDED_DECAY",
    "ENDED_SCHEDULE",
    "OPTIMIZERS",
    "STEPS",
    "Adam",
    "DependsOnRounds",
    "FedAdam",
    "FedYogi",
    "InPlaceStep",
    "LocalAdamW",
    "LocalStep",
    "Optimizer",
    "ScheduledStep",
    "Sgd",
    "Step",
    "StepCapabilities",
    "StepState",
    "StreamingSgd",
]

STEPS: Registry[Step] = Registry(
    "steps",
    Step,
    {
        "adam": Adam,
        "fedadam": FedAdam,
        "fedyogi": FedYogi,
        "normalized-sgd": NormalizedSgd,
        "sgd": Sgd,
        "streaming-sgd": StreamingSgd,
    },
)
