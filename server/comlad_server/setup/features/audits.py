"""Set up [audit]: check its settings, and install its round hooks."""

from collections.abc import Iterator
from functools import partial

from comlad.algorithms.estimators import Vector
from comlad.config.checks import error_context, require
from comlad.errors import ConfigError
from comlad.problems import PROBLEMS, Objective, rounding_bound
from comlad.rng import RandomStream, server_generator
from comlad.rounds.arithmetic import ArithmeticProbe, describe_build
from comlad.rounds.audit_settings import MAX_TOLERANCE, Audit
from comlad.version import __version__
from comlad_server.audit.auditor import Auditor
from comlad_server.audit.comparison import why_tolerance_is_unsafe
from comlad_server.audit.loss_alarm import LossAlarm, SampleLoss
from comlad_server.audit.reassignment import Reassignment
from comlad_server.audit.rollback import Rollback
from comlad_server.setup.loaded import LoadedRun
from comlad_server.training.hooks import HookContext, RoundHook
from comlad_server.training.stages.method import Method

# The loss alarm uses this fraction of the number of samples behind one update, within these limits.
_ALARM_SAMPLE_SHARE = 0.25
_MIN_ALARM_SAMPLES = 32
_MAX_ALARM_SAMPLES = 256
# A backward pass takes about twice as long as a forward pass.
_LOSSES_PER_GRADIENT = 3


def check_audits(run: LoadedRun, settings: Audit) -> None:
    """Raise ConfigError if audits do not work with this data."""
    experiment = run.experiment
    devices = experiment.devices
    with error_context("[audit]"):
        settings.check(devices.participants)
        ids = list(settings.heterogeneous or ())
        are_valid = all(0 <= device < devices.count for device in ids)
        requirement = f"must be device ids from 0 to {devices.count - 1}"
        require(are_valid, "heterogeneous", ids, requirement)

    rounding = rounding_bound(run.objective, experiment.sampling.batch_size)
    if rounding > MAX_TOLERANCE:
        message = (
            f"[audit] cannot tell attacks from rounding errors of {rounding:.1e} (the limit is "
            f"{MAX_TOLERANCE}); use a smaller [sampling] batch_size"
        )
        raise ConfigError(message, key="audit", code="conflict")


def check_audited_method(method: Method, settings: Audit) -> None:
    """Raise ConfigError if attackers could abuse the tolerance for different hardware."""
    risk = why_tolerance_is_unsafe(method) if settings.heterogeneous else None
    if risk:
        message = (
            f"[audit] heterogeneous cannot be used, because {risk}; remove it, and give all "
            "hosts the server's CPU type and library builds"
        )
        raise ConfigError(message, key="audit.heterogeneous", code="conflict")


def audit_hooks(
    run: LoadedRun, settings: Audit, method: Method, context: HookContext
) -> Iterator[RoundHook]:
    """The hooks that recompute sampled updates, and exclude the devices whose updates differ."""
    if run.experiment.reassigns_subsets:  # first, so that the auditor sees the final plan
        yield Reassignment(
            method.device_count, run.data.copies, context.saved.get(Reassignment.name)
        )

    alarm = LossAlarm(
        partial(_sample_loss, run),
        seed=method.seed if context.entropy is None else context.entropy(63),
        participants=run.experiment.devices.participants,
        saved=context.saved.get(LossAlarm.name),
    )
    yield alarm

    auditor = Auditor(
        settings,
        method,
        context.coordinator,
        rounds=run.experiment.rounds,
        start=context.start,
        probe=ArithmeticProbe(method.local),
        alarm=alarm,
        entropy=context.entropy,
        saved=context.saved.get(Auditor.name),
    )
    yield auditor

    if settings.rollback:
        conditions = repr((__version__, describe_build(), run.experiment))
        yield Rollback(auditor, context.coordinator, conditions, context.saved.get(Rollback.name))


def _sample_loss(run: LoadedRun, seed: int) -> SampleLoss:
    """Draw the training samples of the loss alarm, which cost at most as much as one audit."""
    experiment = run.experiment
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


def _whole_loss(objective: Objective, model: Vector) -> float:
    """The loss of a custom objective, which may define `evaluate` instead of `loss`."""
    loss: float | None = objective.loss(model)
    if loss is None:
        loss = objective.evaluate(model).get("loss")
    if loss is None:
        message = "[audit] needs the training loss; define loss(model) in the problem's objective"
        raise ConfigError(message, key="audit", code="missing")
    return loss
