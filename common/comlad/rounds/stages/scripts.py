"""The local update of a device that runs a training script.

`ScriptUpdate` is the stage. It sees a script only through the `Script` protocol, which
`comlad_device.launcher` implements, so that a round stays free of processes and I/O. x_t is the
global model in round t.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from types import MappingProxyType
from typing import NamedTuple, Protocol, cast

import numpy as np
from xxhash import xxh3_128

from comlad.algorithms.coding import is_coded
from comlad.algorithms.compression import Payload
from comlad.algorithms.estimators import (
    LocalGradient,
    StateVectors,
    Vector,
    keeps_own_model,
    lazy_start_model,
    supports_blocks,
)
from comlad.arrays.lazy import LazyVector
from comlad.rounds.stages.failure import Failure
from comlad.rounds.stages.local_update import LocalResult, LocalUpdate
from comlad.rounds.stages.task_batch import TaskBatch


class ScriptResult(NamedTuple):
    """The result of one round of a training script."""

    metrics: Mapping[str, float]  # scores of the global model, and local metrics
    samples: int = 0  # the size of its training set; 0 if updates are not weighted
    change: Vector | None = None  # received model − trained model; None if it sends no update
    buffers: Vector | None = None  # the model's buffers after training, as one flat vector
    # The snapshot of its own state. It is unchanged if the script sends no update.
    state: StateVectors = MappingProxyType({})
    failure: Failure | None = None  # why there is no update, or why the script has ended


class TrainedModel(NamedTuple):
    """A global model that a run delivers to its devices."""

    rounds: int  # the number of rounds that produced it
    model: Vector
    buffers: Vector


class Script(Protocol):
    """A training script that runs concurrently with the caller.

    `initial` and the `change` of a result may lie in memory that the script shares. They are valid
    only until the script receives its next model.
    """

    initial: Vector | None  # the weights with which it has joined; None after its first round
    wants_best: bool  # true from the end of `finish` until `send_best`, if it has asked for that
    version: str  # empty if it is unknown
    has_local_tensors: bool  # its model has tensors that are neither sent nor overwritten

    def lacks_state(self, state: StateVectors) -> bool:
        """Return True if the script keeps state, but a device's state does not contain it."""

    def continue_from(self, state: StateVectors) -> None:
        """Select the device's state with which the next `start` or `finish` begins."""

    def start(
        self,
        round: int,
        base: bytes,
        model: LazyVector,
        buffers: Vector,
        global_model: Vector | None = None,
        *,
        subsets: Sequence[int],
        overlaps: bool = False,
    ) -> None:
        """Let the script train from `model`, unless it has just trained this round from `base`.

        `base` is a digest of the global model, its buffers and the device's data `subsets`. The
        round alone does not identify them, because a restarted server may repeat it with a
        different model.
        `global_model` is None if `model` is the global model. If the round `overlaps` with the
        previous one, `base` covers the device's start instead, and `score` gets the global model.
        """

    def score(self, model: Vector, buffers: Vector) -> None:
        """Add the scores of the global model to the result of an overlapping round, if due."""

    def result(self) -> ScriptResult:
        """Wait for the result of the latest round; it has no update if the script has exited."""

    def finish(self, model: Vector, buffers: Vector) -> Mapping[str, float]:
        """Give the script the final model, which may be empty, and wait for its metrics."""

    def send_best(self, best: TrainedModel | None) -> None:
        """Give the script the best model, or None if there is none, if it waits for that."""


class Scripts(dict[int, Script]):
    """Maps device ids to their scripts."""

    @property
    def want_best(self) -> bool:
        """True if a script waits for the best model."""
        return any(script.wants_best for script in self.values())

    def send_best(self, best: TrainedModel | None) -> None:
        for script in self.values():
            script.send_best(best)


@dataclass(frozen=True, eq=False, kw_only=True)
class ScriptUpdate(LocalUpdate):
    """Returns x_t − y, where y is the model that a device's script has trained.

    The script combines its subsets itself, so the gradient code only assigns them.
    """

    scripts: Scripts  # empty until the program that starts the scripts adds them

    @property
    def is_coded(self) -> bool:
        """False if device k trains only on subset k, which is then its own data."""
        return is_coded(self.coding)

    def __call__(self, batch: TaskBatch, states: Sequence[StateVectors]) -> LocalResult:
        scripts = [self.scripts[device] for device in batch.devices]

        # Start all scripts before waiting for any, so that they train concurrently.
        tasks = [batch.of_device(row) for row in range(len(states))]
        overlaps = batch.starts is not None
        start_models = [
            self._start(task, state, overlaps=overlaps)
            for task, state in zip(tasks, states, strict=True)
        ]

        updates = []
        for script, task, start_model in zip(scripts, tasks, start_models, strict=True):
            if overlaps:
                script.score(batch.model, batch.buffers)
            updates.append(self._update(task, start_model, script.result()))
        return updates, [script.result().state for script in scripts]

    def start_in_background(self, batch: TaskBatch, states: Sequence[StateVectors]) -> bool:
        for row, state in enumerate(states):
            self._start(batch.of_device(row), state, overlaps=batch.starts is not None)
        return True

    def _start(self, task: TaskBatch, state: StateVectors, *, overlaps: bool) -> LazyVector:
        """Start the script of one device's task, and return the model from which it trains."""
        script = self.scripts[task.devices[0]]
        (estimator,) = task.estimators
        start_model = lazy_start_model(estimator, task.model, state)
        is_own_model = keeps_own_model(estimator) or any(
            (values != task.model[block]).any() for block, values in start_model.blocks()
        )
        script.continue_from(state)
        script.start(
            task.round,
            _digest_of(task),
            start_model,
            task.buffers,
            global_model=task.model if is_own_model else None,
            subsets=task.subsets[0].tolist(),
            overlaps=overlaps,
        )
        return start_model

    def _update(
        self, task: TaskBatch, start_model: LazyVector, result: ScriptResult
    ) -> LocalGradient:
        """The update x_t − y. It is a lazy vector if the estimator supports blocks."""
        model = task.model
        (estimator,) = task.estimators

        def compute(block: slice) -> Vector:
            # With z = `start_model`, the update is (x_t − z) + (z − y).
            values: Vector = model[block] - start_model[block]
            if result.change is not None:
                values += result.change[block]
            return values

        update = LazyVector(len(model), model.dtype, compute)
        vector = cast("Vector", update) if supports_blocks(estimator) else update.to_array()
        return LocalGradient(model, vector, buffers=result.buffers)

    def lacks_state(self, device: int, state: StateVectors) -> bool:
        return self.scripts[device].lacks_state(state)

    def continue_from(self, device: int, state: StateVectors) -> None:
        self.scripts[device].continue_from(state)

    def declining_devices(self, devices: Sequence[int]) -> set[int]:
        """Return those `devices` that chose to send no update in their latest round."""
        return {device for device in devices if self.scripts[device].result().change is None}

    def script_failures(self, devices: Sequence[int]) -> dict[int, Failure]:
        """Return why the scripts of these devices have failed in their latest task, by id."""
        failures = {device: self.scripts[device].result().failure for device in devices}
        return {device: failure for device, failure in failures.items() if failure is not None}

    def script_versions(self) -> dict[int, str]:
        return {device: script.version for device, script in self.scripts.items() if script.version}

    def finalize_payloads(
        self, devices: Sequence[int], payloads: list[Payload | None]
    ) -> list[Payload | None]:
        """Drop the payloads of scripts that sent no update, and add any sample counts."""
        return [
            _with_sample_count(self.scripts[device].result(), payload)
            for device, payload in zip(devices, payloads, strict=False)
        ]


def _digest_of(task: TaskBatch) -> bytes:
    """Identify the model, the buffers and the subsets from which a script trains."""
    # The digest only recognizes a repeated round, so it need not be cryptographic. A SHA-256 of the
    # model would take almost half of a device's CPU time.
    digest = xxh3_128(np.ascontiguousarray(task.model).data)
    digest.update(task.buffers.tobytes())
    digest.update(task.subsets.astype(np.int64).tobytes())
    return digest.digest()


def _with_sample_count(result: ScriptResult, payload: Payload | None) -> Payload | None:
    """Add the script's sample count, if any, to the payload; None if it sends no update."""
    if payload is None or result.change is None:
        return None
    return replace(payload, samples=result.samples)
