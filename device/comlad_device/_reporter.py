"""`comlad-device --report`: evaluate the model on the devices' local held-out samples."""

import asyncio
from collections.abc import Mapping

import numpy as np

from comlad.datasets import described_encoding, evaluation_data, is_on_devices
from comlad.engine import Assignment
from comlad.problems import Arrays
from comlad.wire import Welcome, encode_report


class Reporter:
    """Evaluates models in a thread, so that replies are not delayed.

    A model is skipped if the previous one is still being evaluated.
    """

    def __init__(self, welcome: Welcome, held_out: Mapping[int, Arrays]) -> None:
        problem = welcome.problem
        assert is_on_devices(problem)
        encoding = described_encoding(problem)
        data = (evaluation_data(problem, encoding, held_out[i], 1) for i in welcome.devices)
        self._objectives = [welcome.problem.objective(each) for each in data]
        self._every = welcome.evaluation_every
        self._evaluation: asyncio.Task[bytes] | None = None

    def start(self, assignment: Assignment) -> None:
        """Start evaluating the round's model if an evaluation is due."""
        if self._evaluation is None and assignment.round % self._every == 0:
            work = asyncio.to_thread(self._evaluate, assignment)
            self._evaluation = asyncio.create_task(work)

    def take(self) -> list[bytes]:
        """Return the encoded Report once it is ready, and an empty list otherwise."""
        if self._evaluation is None or not self._evaluation.done():
            return []
        evaluation, self._evaluation = self._evaluation, None
        return [evaluation.result()]

    def _evaluate(self, assignment: Assignment) -> bytes:
        model = assignment.model.astype(np.float64, copy=False)
        objectives = [each.with_buffers(assignment.buffers) for each in self._objectives]
        with np.errstate(over="ignore", invalid="ignore"):
            return encode_report(assignment.round, [each.evaluate(model) for each in objectives])
