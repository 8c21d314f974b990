"""Train the next round in a thread, while a reply travels and the next round's plan returns."""

import asyncio
from collections.abc import Callable
from typing import NamedTuple

from threadpoolctl import threadpool_limits

from comlad.rounds.plan import Assignment
from comlad.rounds.stages.local_update import LocalResult
from comlad.rounds.states import NO_STATE, DeviceStates
from comlad_device.connection.pending_reply import ComputedReply, send_heartbeats_until_done
from comlad_device.connection.rpc import TrainStream


class TrainedAhead(NamedTuple):
    """A round that the devices of a process have trained before its plan arrived.

    Attributes:
        assignment: The predicted plan, with the local steps that the devices have taken.
        states: The devices' states before the round, by id.
        result: The result of `comlad_device.training.next_round.train_ahead`.
        seconds: The duration of the training.
    """

    assignment: Assignment
    states: DeviceStates
    result: LocalResult | None
    seconds: float

    def fits(self, assignment: Assignment, states: DeviceStates) -> bool:
        """Return True if the prediction was right, so that the training can be used."""
        predicted = self.assignment
        return (
            assignment.round == predicted.round
            and assignment.slots is None
            and all(
                states.get(device, NO_STATE).estimator is state.estimator
                for device, state in self.states.items()
            )
        )


class TrainingAhead:
    """The training of the round after the latest reply, from its start until `take`."""

    def __init__(self) -> None:
        self._task: asyncio.Task[TrainedAhead | None] | None = None
        self._taken = asyncio.Event()

    @property
    def is_expected(self) -> bool:
        """True if the devices may be training ahead, or have a result."""
        return self._task is not None

    def follow(
        self,
        reply: asyncio.Future[ComputedReply],
        train: Callable[[ComputedReply], TrainedAhead | None],
    ) -> None:
        """Call `train` in a thread as soon as the reply has been computed."""

        def train_in_thread() -> TrainedAhead | None:
            threadpool_limits(1)  # OpenMP's limit is per thread, and affects rounding
            return train(reply.result())

        async def run() -> TrainedAhead | None:
            await asyncio.wait([reply])
            if reply.cancelled() or reply.exception() is not None:  # its sender raises the error
                return None
            return await asyncio.to_thread(train_in_thread)

        self._task = asyncio.create_task(run())
        self._taken.clear()

    async def wait(self, stream: TrainStream) -> bool:
        """Wait for the training while a reply is owed; return False if the stream ends first."""
        return self._task is None or await send_heartbeats_until_done(stream, self._task)

    async def wait_until_taken(self, is_wanted: Callable[[], bool]) -> None:
        """Wait until the plan of a round that was trained ahead arrives, if the round is wanted."""
        task = self._task
        if task is None:
            return
        await asyncio.wait([task])
        has_result = not task.cancelled() and not task.exception() and task.result() is not None
        if has_result and self._task is task and is_wanted():
            await self._taken.wait()

    def cancel(self) -> None:
        """Give up the result. A thread that has already started runs to the end of its round."""
        if self._task is not None:
            self._task.cancel()
        self._task = None

    async def take(self) -> TrainedAhead | None:
        """Hand over the result, if any. Training cannot be interrupted, so this waits for it."""
        task = self._task
        self._task = None
        self._taken.set()
        return None if task is None else await task
