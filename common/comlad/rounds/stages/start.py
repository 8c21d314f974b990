"""The start stage: the model from which a device trains in a round.

Without overlap, that is the global model x_t. With [devices] overlap, a device trains round t
while its message of round t − 1 is still in transit, so it cannot wait for x_t. It starts from

    s_t = x_{t−1} − c_{t−1},

where c_{t−1} is the change in the model that the server decodes from that message. The device sends
its difference from s_t, and error feedback treats s_t as it would treat x_t. The next start builds
on x_t instead of s_t, so no message is applied twice. Buffers start from those of x_{t−1}.

s_t is part of the device's state, and is therefore saved and rolled back with it. If the server did
not accept the message of round t − 1, the device has no s_t, and starts from x_t. A reply thus
depends only on its round and on the device's state, and never on when the device computes it.
"""

from collections.abc import Sequence
from dataclasses import replace
from typing import ClassVar

import numpy as np

from comlad.algorithms.compression import Payload
from comlad.algorithms.estimators import Estimator, ServerContext, StateVectors, Vector
from comlad.plugins.copies import PrivateCopy
from comlad.problems import NO_BUFFERS
from comlad.rounds.stages.local_update import LocalUpdate
from comlad.rounds.stages.task_batch import Start, TaskBatch

# The names of the vectors in a device's state.
_ROUND = "start_round"  # t, shape (1,)
_MODEL = "start_model"  # s_t
_BUFFERS = "start_buffers"


class GlobalStart:
    """Starts every round from the global model; the base class of the start stages."""

    overlaps: ClassVar[bool] = False

    def add_to(self, batch: TaskBatch, states: Sequence[StateVectors]) -> TaskBatch:
        """Return the batch with each device's start, given its state before the round."""
        return batch

    def state_after(
        self, local: LocalUpdate, batch: TaskBatch, row: int, payload: Payload, state: StateVectors
    ) -> StateVectors:
        """Return the vectors that this stage adds to the state of a device that sends a payload.

        Args:
            local: The stage that has computed the update.
            batch: The round's tasks.
            row: The device's row in `batch`.
            payload: The device's message.
            state: The estimator's state before it accounts for the message.
        """
        return {}


class OverlappedStart(GlobalStart):
    """Starts a round from the previous global model and the device's own last message."""

    overlaps = True

    def __init__(self, estimator: Estimator) -> None:
        self._estimator = PrivateCopy(estimator)  # it only simulates the server's half

    def add_to(self, batch: TaskBatch, states: Sequence[StateVectors]) -> TaskBatch:
        starts = []
        for state in states:
            if _ROUND in state and state[_ROUND][0] == batch.round:
                starts.append(Start(state[_MODEL], state.get(_BUFFERS, NO_BUFFERS)))
            else:
                starts.append(Start(batch.model, batch.buffers))
        return replace(batch, starts=starts)

    def state_after(
        self, local: LocalUpdate, batch: TaskBatch, row: int, payload: Payload, state: StateVectors
    ) -> StateVectors:
        change = self._decode(payload, state, like=batch.model)
        change *= local.model_change_factor(batch.subsets[row])
        next_start = {
            _ROUND: np.array([batch.round + 1]),
            _MODEL: np.subtract(batch.model, change, out=change),
        }
        if len(batch.buffers):
            next_start[_BUFFERS] = batch.buffers
        return next_start

    def _decode(self, payload: Payload, state: StateVectors, like: Vector) -> Vector:
        """The vector that the server aggregates for this message, in a new array."""
        estimator = self._estimator.unused()
        decoded = np.empty(len(like), like.dtype)
        payload.write_to(decoded)

        # With EF21, for example, the server adds the message to its copy of the device's estimate.
        server_state = {name: state[name] for name in estimator.replicated if name in state}
        decoded[:], _ = estimator.reconstruct(decoded, server_state, ServerContext())
        return decoded
