"""The observer that keeps the best model and stops a run early; `_best_model.py` has the rules."""

from comlad.rounds import RoundPlan, ServerState
from comlad_server.coordinator import Coordinator
from comlad_server.events.measurements import SelectionProblemsFound
from comlad_server.records import DeviceEvaluation, RoundRecord
from comlad_server.session._best_model import Selection
from comlad_server.session._device_evaluations import departed_devices, round_evaluation
from comlad_server.session._round_phases import ClosedRound, DeviceIds, RoundObserver


class SelectionObserver(RoundObserver):
    """Passes the devices' and the server's evaluations to a `Selection`.

    Args:
        selection: The selection before the next round. The attribute follows the closed rounds.
        rounds: T, the configured number of rounds.

    Attributes:
        reported_names: The names of the latest combined site metrics of a round.
    """

    def __init__(self, selection: Selection, coordinator: Coordinator, rounds: int) -> None:
        self.selection = selection
        self._coordinator = coordinator
        self._rounds = rounds
        self.reported_names: frozenset[str] = frozenset()
        self._unscored_evaluations = 0

    def restart(self, selection: Selection) -> None:
        """Begin with a different selection. No round may have closed yet."""
        self.selection = selection

    def after_round(self, closed: ClosedRound) -> None:
        if self.selection.site_metric is None:
            return
        opened = closed.opened
        evaluation = round_evaluation(closed, self._coordinator.devices)
        if evaluation is not None:
            self.selection = self._with_reports(opened.plan, evaluation, opened.cohort.excluded)
            self.reported_names = frozenset(evaluation.combined()) or self.reported_names

        is_due = self.selection.settings.is_due(opened.plan.round, self._rounds)
        if is_due and self.selection.best is None:
            self._unscored_evaluations += 1

    def after_new_record(self, record: RoundRecord) -> None:
        """Forget the best model if the round's rollback has discarded it."""
        self.selection = self.selection.after_rollback(record.participation.rollback)

    def after_evaluation(self, evaluated: ServerState, record: RoundRecord) -> None:
        """Consider a model that the server has evaluated; `record` has its metrics."""
        # An earlier evaluation that was still pending may have selected a discarded model.
        selection = self.selection.after_rollback(record.participation.rollback)
        self.selection = selection.after_server_evaluation(evaluated, record.metrics)

    def with_final_reports(
        self, final: ServerState, evaluation: DeviceEvaluation, excluded: DeviceIds
    ) -> Selection:
        """Return the selection that also considers the devices' evaluation of the final model."""
        return self._with_reports(final, evaluation, excluded, is_final=True)

    def problems(self) -> SelectionProblemsFound | None:
        """The event about the unusable evaluations so far; None if there are none."""
        selection = self.selection
        if selection.site_metric is None or not (self._unscored_evaluations or selection.ignored):
            return None
        return SelectionProblemsFound(
            metric=selection.site_metric,
            reported_names=self.reported_names,
            unscored=self._unscored_evaluations,
            ignored=selection.ignored,
            last_absent=selection.last_absent,
        )

    def _with_reports(
        self,
        state: ServerState | RoundPlan,
        evaluation: DeviceEvaluation,
        excluded: DeviceIds,
        *,
        is_final: bool = False,
    ) -> Selection:
        devices = self._coordinator.devices
        return self.selection.after_device_evaluation(
            state,
            evaluation,
            departed=departed_devices(devices, excluded),
            expects_all=devices.per_round is None and devices.grace is None,
            is_final=is_final,
        )
