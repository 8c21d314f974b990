"""A run reports a stall as soon as it needs absent devices, and only for as long as it does."""

from collections.abc import Callable

from comlad_server.records.events.base import Event
from comlad_server.records.events.startup import RunStarted, ServerListening
from comlad_server.records.events.training import TrainingContinued, TrainingStalled
from simulator.attendance import Attendance, RoundObservations
from simulator.machine import running_time

# A working device shows a sign of life every 10 s, so it is silent after two or three intervals.
_SURELY_ALIVE_S = 20.0
_SURELY_SILENT_S = 30.0


class StallOracle:
    """Compares the server's latest report with the devices that are really there."""

    def __init__(self, violate: Callable[[str], None]) -> None:
        self._violate = violate
        self._has_started = False
        self._reported: TrainingStalled | None = None

    def server_logged(self, event: Event) -> None:
        if isinstance(event, ServerListening | RunStarted):
            self._has_started = isinstance(event, RunStarted)
            self._reported = None
        elif isinstance(event, TrainingStalled):
            self._reported = event
        elif isinstance(event, TrainingContinued):
            self._reported = None

    def keeps_waiting(self, attendance: Attendance) -> None:
        """Check the report whenever the server goes back to sleep."""
        round = attendance.round
        if attendance.is_delivering or not self._has_started:
            if self._reported is not None:
                self._violate("a run that has no round to train reports a stall")
        elif round is None:
            absent = set(attendance.devices.members) - attendance.ready - attendance.banned
            if self._reported is None or set(self._reported.devices) != absent:
                self._violate(f"no round can open without {absent}, but {self._reported}")
        elif self._reported is None:
            self._check_can_step(attendance, round)
        else:
            self._check_is_stalled(attendance, round, self._reported)

    def _check_can_step(self, attendance: Attendance, round: RoundObservations) -> None:
        # Rejections lower f, which `Requirement` does not model.
        if round.rejected:
            return
        present = attendance.working(within_s=_SURELY_SILENT_S) | round.answered
        absent = attendance.owing - present
        hoped_for = (round.accepted | attendance.owing & present) - attendance.unusable
        if absent and not attendance.requirement.is_met_by(hoped_for, round.declined):
            self._violate(
                f"round {round.number} needs one of {sorted(absent)}, but does not say so"
            )

    def _check_is_stalled(
        self, attendance: Attendance, round: RoundObservations, stall: TrainingStalled
    ) -> None:
        working = attendance.working(within_s=_SURELY_ALIVE_S) & attendance.owing
        if unneeded := set(stall.devices) - (attendance.owing - working):
            self._violate(
                f"devices {sorted(unneeded)} are named at {running_time():.1f} s, but not absent"
            )

        # With f = 0, a round waits for silent devices. An outage raises the f of a draw.
        if attendance.devices.awaits_everybody or round.cohort.absent_at_draw:
            return
        hoped_for = (round.accepted | working) - attendance.unusable
        if attendance.requirement.is_met_by(hoped_for):
            self._violate(f"devices {sorted(hoped_for)} suffice, but {stall.message().text}")
