"""A device's computing time: keep to [local] budget_s, emulate slower hardware, and measure it."""

import random
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from math import ceil

from comlad.config.checks import require
from comlad.rounds.plan import Assignment
from comlad.rounds.stages.local_update import LocalUpdate
from comlad.wire.diagnostics import Utilization, encode_utilization

_Clock = Callable[[], float]

# Fast rounds are reported together, so that the reports add next to no traffic.
_MIN_PERIOD_S = 1.0


def within_budget(
    assignment: Assignment, local: LocalUpdate, most: int, clock: _Clock = time.monotonic
) -> Assignment:
    """Return the assignment with local steps that stop when `local.budget_s` is used up.

    Each device takes at most `most` steps, and gets an equal share of its process's time budget.
    Without a budget, the assignment is returned unchanged.
    """
    settings = local.settings
    if settings.budget_s is None:
        return assignment

    devices, subsets_per_device = assignment.task_subsets(local.coding).shape
    # The budget is divided among the training passes that run one after another.
    passes = ceil(devices / local.objective.threads)
    if not settings.optimizer:
        # Plain steps train on one subset after another, and an optimizer on all of them at once.
        passes *= subsets_per_device

    seconds = settings.budget_s / passes
    steps = [_TimedSteps(most, seconds, clock) for _ in range(devices)]
    return replace(assignment, steps=steps)


class _TimedSteps:
    """Implements `Steps`: stops before the first step that is expected to end after the deadline.

    Only the first pass is timed. Later passes take the same number of steps.
    """

    def __init__(self, count: int, seconds: float, clock: _Clock) -> None:
        self._count = count
        self._seconds = seconds
        self._clock = clock
        self._is_measured = False

    def __iter__(self) -> Iterator[int]:
        started = self._clock()
        for step in range(self._count):
            if step > 0 and not self._is_measured:
                seconds_per_step = (self._clock() - started) / step
                if seconds_per_step * (step + 1) > self._seconds:
                    self._count = step
                    break
            yield step
        self._is_measured = True

    def __len__(self) -> int:
        return self._count


@dataclass(frozen=True, slots=True)
class Slowdown:
    """Emulates slower hardware.

    Attributes:
        step_seconds: The shortest time that a local step takes.
        jitter: The fraction by which that time varies at random in each round, from 0 to 1.
    """

    step_seconds: float = 0.0
    jitter: float = 0.0

    def __post_init__(self) -> None:
        seconds = self.step_seconds
        require(0 <= seconds < 10**9, "--step-seconds", seconds, "must be at least 0 and finite")
        require(0 <= self.jitter <= 1, "--step-jitter", self.jitter, "must be between 0 and 1")

    @contextmanager
    def computing(self, steps: int) -> Iterator[None]:
        """Sleep after the block until the time for this number of local steps has passed."""
        factor = 1 + self.jitter * random.uniform(-1, 1)
        end = time.monotonic() + steps * self.step_seconds * factor
        yield
        remaining = end - time.monotonic()
        if remaining > 0:
            time.sleep(remaining)


class UtilizationMeter:
    """Compares the time spent on replies with the time between them.

    The first reply only starts the measurement, because its round includes waiting for the other
    devices to join. Training that is discarded, because it was done ahead in vain, does not count.
    """

    def __init__(self) -> None:
        self._period_start: float | None = None
        self._computing_s = 0.0

    def reply_computed(self, seconds: float) -> bytes:
        """Add a reply that took this long, and return the Utilization message if one is due."""
        now = time.monotonic()
        if self._period_start is None:
            self._period_start = now
            return b""

        self._computing_s += seconds
        elapsed_s = now - self._period_start
        if elapsed_s < _MIN_PERIOD_S:
            return b""
        utilization = Utilization(min(self._computing_s, elapsed_s), elapsed_s)
        self._period_start = now
        self._computing_s = 0.0
        return encode_utilization(utilization)
