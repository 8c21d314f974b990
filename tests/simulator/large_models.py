"""Treat the tiny model of some seeds as a large one, whose first evaluation takes a while.

The programs then reuse the memory of their vectors, and devices keep running sums. They also map
their state files, and write a script's snapshots with direct I/O. Estimators and the aggregator
work in blocks, and the server keeps its estimates without a matrix.
"""

import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from random import Random
from unittest.mock import patch

from comlad_server.network.round_recorder import RoundRecorder
from comlad_server.records.metrics import Metrics
from comlad_server.training.progress.progress import Progress

_LARGE_SHARE = 0.2


def selecting_stages(seed: int) -> AbstractContextManager[object]:
    """The context in which a run must be prepared, because that selects its aggregator stage."""
    if _generator(seed).random() >= _LARGE_SHARE:
        return nullcontext()
    return patch("comlad_server.training.stages.aggregator_variants._MIN_LONG_WIDTH", 1)


@contextmanager
def sometimes_large(
    seed: int, own_work: Callable[[], AbstractContextManager[None]]
) -> Iterator[None]:
    """`own_work` tells the oracles when the server waits for its evaluation instead of a device."""
    rng = _generator(seed)
    if rng.random() >= _LARGE_SHARE:
        yield
        return

    evaluation_s = rng.uniform(0.5, 8)
    initial_evaluation = Progress.initial_evaluation
    finish_evaluation = RoundRecorder._finish_evaluation

    def slow_evaluation(progress: Progress) -> Callable[[], Metrics]:
        evaluate = initial_evaluation(progress)

        def sleep_and_evaluate() -> Metrics:
            time.sleep(evaluation_s)
            return evaluate()

        return sleep_and_evaluate

    async def finish_as_own_work(recorder: RoundRecorder) -> None:
        task = recorder._evaluation_task
        waits = recorder._progress.lacks_initial_metrics and task is not None and not task.done()
        with own_work() if waits else nullcontext():
            await finish_evaluation(recorder)

    with (
        patch.object(RoundRecorder, "_finish_evaluation", finish_as_own_work),
        patch("comlad.arrays.memory.MAX_KEPT_BYTES", 16),
        patch("comlad.arrays.lazy._BLOCK_VALUES", 3),
        selecting_stages(seed),
        patch("comlad.rounds.stages.running_sums._MAX_VALUES_AT_ONCE", 1),
        patch("comlad_device.storage.state_files._MAPPED_BYTES", 16),
        patch.object(Progress, "initial_evaluation", slow_evaluation),
    ):
        yield


def _generator(seed: int) -> Random:
    return Random(f"large model {seed}")
