"""The observer that keeps the best model and stops a run early; `_best_model.py` has the rules."""

from comlad.errors import Notice
from comlad.rounds import RoundPlan, ServerState
from comlad_server.coordinator import Coordinator
from comlad_server.records import DeviceEvaluation, DeviceReview, RoundRecord, Totals
from comlad_server.session._best_model import Selection
from comlad_server.session._best_model_warnings import SelectionWarnings
from comlad_server.session._device_evaluations import departed_devices, round_evaluation
from comlad_server.session._round_phases import ClosedRound, DeviceIds, RoundObserver


class SelectionObserver(RoundObserver):
    """Passes the devices' and the server's evaluations to a `Selection`.

    Args:
        selection: The selection before the next round. The attribute follows the closed rounds.
        rounds: T, the configured number of rounds.
    """

    def __init__(self, selection: Selection, coordinator: Coordinator, rounds: int) -> None:
        self.selection = selection
        self._coordinator = coordinator
        self._rounds = rounds
        self._warnings = SelectionWarnings()

    def after_round(self, closed: ClosedRound) -> None:
        if self.selection.site_metric is None:
            return
        opened = closed.opened
        evaluation = round_evaluation(opened, self._coordinator.devices)
        if evaluation is not None:
            self.selection = self._with_reports(opened.plan, evaluation, opened.cohort.excluded)

        names = () if evaluation is None else evaluation.combined()
        is_due = self.selection.settings.is_due(opened.plan.round, self._rounds)
        self._warnings.after_round(self.selection, names, is_due=is_due)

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

    def warnings(self, final: Selection, totals: Totals, review: DeviceReview) -> list[Notice]:
        """The summary's warnings about the final selection."""
        best = final.best
        is_best_latest = best is not None and best.rounds == totals.sites.get("rounds")
        return self._warnings.at_end(
            final,
            names=totals.sites.get("metrics", ()),
            has_unscored_rounds=totals.rounds > 0 and self.selection.best is None,
            already_named=review.uncovered() if is_best_latest else (),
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
