"""The local update stage in which each device's own training script computes the update."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple, Protocol

import numpy as np

from comlad.compression import Payload
from comlad.estimators import Estimator, LocalGradient, StateVectors, Vector, start_model
from comlad.method._local_update import LocalResult, LocalUpdate
from comlad.method._tasks import TaskBatch

# The size of the sample count that follows the index bytes of a weighted update.
SAMPLES_TRAILER_BYTES = 8


class ScriptResult(NamedTuple):
    """A script's answer to a round.

    Args:
        metrics: The numbers that it reported about the model that it received.
        samples: The size of its training set; 0 if updates are not weighted.
        change: The model that it received minus the trained one, shape (Q,); None for no update.
        buffers: Its buffers after training, shape (B,).
    """

    metrics: Mapping[str, float]
    samples: int = 0
    change: Vector | None = None
    buffers: Vector | None = None


class Script(Protocol):
    """A training script that runs concurrently with the caller.

    Attributes:
        initial: The weights with which it has joined, shape (Q,); None after its first round.
    """

    initial: Vector | None

    def start(self, round: int, plan_id: int, model: Vector, buffers: Vector) -> None:
        """Let the script train from this model, unless it has just done so for the same plan."""

    def result(self) -> ScriptResult:
        """Wait for the result of the latest round; it has no update if the script has exited."""

    def finish(self, model: Vector, buffers: Vector) -> Mapping[str, float]:
        """Give the script the final model, and wait for its metrics."""


class Scripts(dict[int, Script]):
    """The script of each device by id, as a `SiteEvaluator`."""

    def round_metrics(
        self, device: int, round: int, model: Vector, buffers: Vector
    ) -> Mapping[str, float]:
        return self[device].result().metrics

    def final_metrics(self, device: int, model: Vector, buffers: Vector) -> Mapping[str, float]:
        return self[device].finish(model, buffers)


@dataclass(frozen=True, eq=False, kw_only=True)
class ScriptUpdate(LocalUpdate):
    """Returns x_t − y, where y is the model that a device's script has trained.

    `scripts` is empty until the program that starts the scripts adds them.
    """

    estimator: Estimator
    scripts: Scripts

    def __call__(self, batch: TaskBatch, states: Sequence[StateVectors]) -> LocalResult:
        scripts = [self.scripts[device] for device in batch.subsets[:, 0].tolist()]
        updates = []
        for script, state in zip(scripts, states, strict=True):  # they train at the same time
            start = start_model(self.estimator, batch.model, state)
            script.start(batch.round, batch.plan_id, start, batch.buffers)
            updates.append(LocalGradient(batch.model, np.subtract(batch.model, start, out=start)))
        for script, update in zip(scripts, updates, strict=True):
            if (result := script.result()).change is not None:
                update.gradient += result.change
                update.buffers = result.buffers
        return updates, [{}] * len(updates)

    def declined(self, devices: Sequence[int]) -> set[int]:
        return {device for device in devices if self.scripts[device].result().change is None}

    def outgoing(
        self, devices: Sequence[int], payloads: list[Payload | None]
    ) -> list[Payload | None]:
        """Drop the payloads of skipped rounds, and append the sample counts, if there are any."""
        return [*map(_outgoing, (self.scripts[i].result() for i in devices), payloads)]


def _outgoing(result: ScriptResult, payload: Payload | None) -> Payload | None:
    if payload is None or result.change is None:
        return None
    trailer = result.samples.to_bytes(SAMPLES_TRAILER_BYTES, "little") if result.samples else b""
    return replace(payload, index_bytes=payload.index_bytes + trailer)
