"""Set up [audit]: check its settings, and install its round hooks."""

from functools import partial
from typing import cast

from msgspec import structs

from comlad.algorithms.estimators import Vector
from comlad.config import error_context, require
from comlad.errors import ConfigError
from comlad.problems import PROBLEMS, Objective, rounding_bound
from comlad.rng import RandomStream, server_generator
from comlad.rounds import MAX_TOLERANCE, ArithmeticProbe, Audit, describe_build
from comlad.version import __version__
from comlad_server.audit import (
    Auditor,
    LossAlarm,
    Reassignment,
    Rollback,
    SampleLoss,
    why_tolerance_is_unsafe,
)
from comlad_server.hooks import HookContext
from comlad_server.records import JobSummary
from comlad_server.setup._loaded import Feature, Hooks, SummaryFacts
from comlad_server.stages import Method

# The loss alarm uses this fraction of the number of samples behind one update, within these limits.
_ALARM_SAMPLE_SHARE = 0.25
_MIN_ALARM_SAMPLES = 32
_MAX_ALARM_SAMPLES = 256
# A backward pass takes about twice as long as a forward pass.
_LOSSES_PER_GRADIENT = 3


class Audits(Feature):
    """The server recomputes sampled updates, and excludes the devices whose updates differ."""

    @property
    def settings(self) -> Audit:
        return cast("Audit", self.experiment.audit)

    def check(self) -> None:
        experiment = self.experiment
        devices = experiment.devices
        with error_context("[audit]"):
            self.settings.check(devices.participants)
            ids = list(self.settings.heterogeneous or ())
            are_valid = all(0 <= device < devices.count for device in ids)
            requirement = f"must be device ids from 0 to {devices.count - 1}"
            require(are_valid, "heterogeneous", ids, requirement)

        rounding = rounding_bound(self.run.objective, experiment.sampling.batch_size)
        if rounding > MAX_TOLERANCE:
            message = (
                f"[audit] cannot tell attacks from rounding errors of {rounding:.1e} (the limit is "
                f"{MAX_TOLERANCE}); use a smaller [sampling] batch_size"
            )
            raise ConfigError(message, key="audit", code="conflict")

    def adapt(self, method: Method) -> Method:
        risk = why_tolerance_is_unsafe(method) if self.settings.heterogeneous else None
        if risk:
            message = (
                f"[audit] heterogeneous cannot be used, because {risk}; remove it, and give all "
                "hosts the server's CPU type and library builds"
            )
            raise ConfigError(message, key="audit.heterogeneous", code="conflict")
        return method

    def hooks(self, method: Method, context: HookContext) -> Hooks:
        if self.experiment.reassigns_subsets:  # first, so that the auditor sees the final plan
            yield Reassignment(
                method.device_count, self.run.data.copies, context.saved.get(Reassignment.name)
            )

        alarm = LossAlarm(
            self._sample_loss,
            seed=method.seed if context.entropy is None else context.entropy(63),
            participants=self.experiment.devices.participants,
            saved=context.saved.get(LossAlarm.name),
        )
        yield alarm

        auditor = Auditor(
            self.settings,
            method,
            context.coordinator,
            rounds=self.experiment.rounds,
            start=context.start,
            probe=ArithmeticProbe(method.local),
            alarm=alarm,
            entropy=context.entropy,
            saved=context.saved.get(Auditor.name),
        )
        yield auditor

        if self.settings.rollback:
            conditions = repr((__version__, describe_build(), self.experiment))
            yield Rollback(
                auditor, context.coordinator, conditions, context.saved.get(Rollback.name)
            )

    def _sample_loss(self, seed: int) -> SampleLoss:
        """Draw the training samples of the loss alarm, which cost at most as much as one audit."""
        run = self.run
        experiment = self.experiment
        # A custom problem need not accept a part of its data, unless evaluation.samples says so.
        if "sizes" not in run.data.train or not PROBLEMS.is_builtin(experiment.problem):
            return SampleLoss(partial(_whole_loss, run.evaluation_objective), cost=0)

        subset_size = max(run.sizes)
        per_gradient = min(experiment.sampling.batch_size or subset_size, subset_size)
        per_update = per_gradient * experiment.subsets_per_device * experiment.local.steps
        count = round(_ALARM_SAMPLE_SHARE * per_update)
        count = min(max(count, _MIN_ALARM_SAMPLES), _MAX_ALARM_SAMPLES)
        count = min(count, _LOSSES_PER_GRADIENT * per_update, sum(run.sizes))

        rng = server_generator(seed, RandomStream.LOSS_ALARM)
        objective = experiment.problem.objective(run.data.without_copies().sampled(count, rng))
        return SampleLoss(objective.loss, cost=count / per_gradient / _LOSSES_PER_GRADIENT)

    def summary(self, summary: JobSummary, facts: SummaryFacts) -> JobSummary:
        experiment = self.experiment
        audit = facts.totals.audit_summary(experiment.subsets_per_device * experiment.local.steps)
        return structs.replace(summary, audit=audit)


def _whole_loss(objective: Objective, model: Vector) -> float:
    """The loss of a custom objective, which may define `evaluate` instead of `loss`."""
    loss: float | None = objective.loss(model)
    if loss is None:
        loss = objective.evaluate(model).get("loss")
    if loss is None:
        message = "[audit] needs the training loss; define loss(model) in the problem's objective"
        raise ConfigError(message, key="audit", code="missing")
    return loss
