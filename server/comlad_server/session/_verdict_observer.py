"""The observer that collects the evidence for a run's verdict; `_judgment.py` has the rules."""

from collections.abc import Mapping

import numpy as np

from comlad.rounds import MetricReport, RoundPlan
from comlad_server.coordinator import Coordinator
from comlad_server.records import Metrics, RoundRecord
from comlad_server.session._device_evaluations import departed_devices
from comlad_server.session._judgment import diverged_reported_loss
from comlad_server.session._round_phases import ClosedRound, Measurement, RoundObserver
from comlad_server.session._training_evidence import TrainingEvidence


class VerdictObserver(RoundObserver):
    """Notes what each round shows about the training, and notices if the model has diverged.

    Args:
        evidence: The evidence before the next round. The attribute follows the closed rounds.
        has_device_data: Whether each device brings its own data.
        has_server_loss: Whether the server computes a loss itself.
    """

    def __init__(
        self,
        evidence: TrainingEvidence,
        coordinator: Coordinator,
        *,
        has_device_data: bool,
        has_server_loss: bool,
    ) -> None:
        self.evidence = evidence
        self._coordinator = coordinator
        self._has_device_data = has_device_data
        self._has_server_loss = has_server_loss
        self._diverged_loss: str | None = None  # its name, if the last round has revealed it

    @property
    def has_reported_metrics(self) -> bool:
        """True if devices report metrics, so that the verdict needs those of the final model."""
        return len(self.evidence.metrics) > self._coordinator.devices.tolerated

    @property
    def has_diverged_on_devices(self) -> bool:
        """True if the devices have reported a loss that is not finite, which ends the run."""
        return self._diverged_loss is not None

    @property
    def _examines_updates(self) -> bool:
        return not self.evidence.has_honest_update(self._coordinator.devices.tolerated)

    def after_initial_evaluation(self, metrics: Metrics) -> None:
        """Learn from the metrics of the initial model whether the server computes a loss."""
        self._has_server_loss = "loss" in metrics

    def measurements(self, plan: RoundPlan) -> Measurement:
        return Measurement.NONZERO_UPDATES if self._examines_updates else Measurement.NONE

    def after_round(self, closed: ClosedRound) -> None:
        opened = closed.opened
        state = closed.state
        kept_rounds = state.round - state.discarded
        if closed.rolled_back:
            self.evidence = self.evidence.after_rollback(kept_rounds)
            return

        accepted = opened.cohort.accepted
        if self._examines_updates:
            self.evidence = self.evidence.after_updates(accepted, opened.replies.nonzero)
        if self.evidence.first_change is None:
            self.evidence = self.evidence.after_step(
                kept_rounds,
                changed_parameters=closed.outcome.update_norm > 0,
                changed_buffers=not np.array_equal(state.buffers, opened.plan.buffers),
            )
        reports = self._credible(closed.claims.reports)
        if reports:
            self.evidence = self.evidence.after_reports(reports, trained=accepted)

        if any(report.not_finite for report in reports.values()):
            devices = self._coordinator.devices
            self._diverged_loss = diverged_reported_loss(
                self.evidence,
                has_server_loss=self._has_server_loss,
                devices=devices,
                departed=departed_devices(devices, opened.cohort.excluded),
            )

    def reported_divergence(self, record: RoundRecord) -> str | None:
        """Describe the divergence that the devices reported in the last closed round, if any."""
        if self._diverged_loss is None:
            return None
        return f"{self._diverged_loss} is not finite on most devices in round {record.round}"

    def with_final_reports(
        self, evidence: TrainingEvidence, reports: Mapping[int, MetricReport]
    ) -> TrainingEvidence:
        """Add the devices' reports on the final model to the evidence of the recorded rounds."""
        return evidence.after_reports(self._credible(reports), trained=reports.keys())

    def _credible(self, reports: Mapping[int, MetricReport]) -> Mapping[int, MetricReport]:
        """The reports that count for the verdict.

        Without data of their own, honest devices report nothing. An attacker would then be the only
        witness, and would outnumber f in a run with audits, whose f is often 0.
        """
        return reports if self._has_device_data else {}
