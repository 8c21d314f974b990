"""The promise about time: a server needs at most (1 + b) × T + 60 s, plus its own work.

T is the time for which more than f connected devices owe something, or a round has too few updates.
The wait for a trusted device counts too.

The bound holds at every moment, with any faults and settings. The clock runs from the first round,
or from the moment at which a run could resume, until the wait for the final model ends.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager

from comlad.experiment import Experiment
from simulator.attendance import Attendance
from simulator.machine import now

FIRST_BALANCE_S = 60.0
_SHARED_DATA_BUDGET = 1.0
_OWN_DATA_BUDGET = 9.0
# The server's own work takes a millisecond of virtual time for each thread that it starts.
SLACK_S = 0.25


def promised_budget(experiment: Experiment, configured: float | None) -> float | None:
    """Return b; None if rounds wait for every device. `configured` is the user's wait_budget."""
    if configured is not None or experiment.devices.tolerated == 0:
        return configured
    has_own_data = experiment.keeps_subsets and not experiment.reassigns_subsets
    return _OWN_DATA_BUDGET if has_own_data else _SHARED_DATA_BUDGET


class TimeOracle:
    """Checks the time bound of one server process.

    Attributes:
        needed_s: T so far.
        delay_s: The remaining time so far, without the server's own work.
        has_started: The clock has begun to run.
        stopped_at: The time at which the clock was last stopped.
    """

    def __init__(
        self, attendance: Attendance, budget: float | None, violate: Callable[[str], None]
    ) -> None:
        self.budget = budget
        self.needed_s = 0.0
        self.delay_s = 0.0
        self.has_started = False
        self.stopped_at = now()
        self._attendance = attendance
        self._violate = violate
        self._is_running = False
        self._is_needed = False  # the time since the last update belongs to T
        self._updated_at = now()

    @property
    def allowance_s(self) -> float:
        """The further delay that the promise allows."""
        return FIRST_BALANCE_S + (self.budget or 0.0) * self.needed_s - self.delay_s

    def start(self) -> None:
        if self.has_started:
            return
        self.update()
        self.has_started = True
        self._is_running = True

    def stop(self) -> None:
        self.check()
        self._is_running = False
        self.stopped_at = now()

    @contextmanager
    def own_work(self) -> Iterator[None]:
        self.start()  # a later start would restart the clock in the middle of the block
        self.stop()
        yield
        self.update()
        self._is_running = True

    def update(self) -> None:
        """Call this after every change of the attendance."""
        self.check()
        attendance = self._attendance
        if self.budget is None:
            waits_for_many = bool(attendance.owing)
        else:
            connected_owing = attendance.owing & attendance.joined
            waits_for_many = len(connected_owing) > attendance.devices.tolerated
        self._is_needed = (
            waits_for_many or attendance.awaits_trusted_device or attendance.has_too_few
        )

    def check(self) -> None:
        seconds = now() - self._updated_at
        self._updated_at = now()
        if not self._is_running:
            return

        if self._is_needed:
            self.needed_s += seconds
        else:
            self.delay_s += seconds
        if self.allowance_s < -SLACK_S:
            total_s = self.needed_s + self.delay_s
            bound = f"(1 + {self.budget or 0:g}) × {self.needed_s:.2f} s + {FIRST_BALANCE_S:g} s"
            self._violate(f"the server has needed {total_s:.2f} s, more than {bound}")
