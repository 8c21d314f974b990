"""Complete the session's verdict: grade a successful run, or suggest a fix for a failed one."""

from collections.abc import Callable, Iterator, Mapping

from msgspec.structs import replace

from comlad.errors import Notice
from comlad.rounds import Devices
from comlad.system.printable import printable
from comlad_server.advice._after._fixes import Symptom
from comlad_server.advice._after._model_facts import ModelFacts
from comlad_server.advice._after._quality import grade_model
from comlad_server.records import RunAdvice, name_devices_briefly
from comlad_server.session import FailureCause, Judgment


def advise_on_verdict(
    run: ModelFacts, judgment: Judgment, suggest: Callable[[Symptom], str]
) -> RunAdvice:
    """The grade or the fix, with its warnings; `suggest` returns the fix for a symptom."""
    verdict = judgment.verdict
    warnings = []
    if verdict.is_about_the_model and verdict.kind != "diverged":
        warnings = [*_warn_of_other_metrics(run.finiteness()), *_warn_of_devices_without_loss(run)]

    if verdict.kind == "unchecked":
        graded = grade_model(run, suggest)
        return replace(graded, notices=[*graded.notices, *warnings])
    return RunAdvice(fix=_fix_for(judgment.cause, run.devices, suggest), notices=warnings)


def _fix_for(
    cause: FailureCause | None, devices: Devices, suggest: Callable[[Symptom], str]
) -> str:
    match cause:
        case None:
            return ""
        case FailureCause.DIVERGENCE:
            return suggest(Symptom.DIVERGING)
        case FailureCause.NO_STEP if devices.byzantine_count == 0:
            return "check step.learning_rate, and whether the aggregator keeps any update"
        case FailureCause.NO_STEP | FailureCause.TOO_MANY_ATTACKERS:
            return suggest(Symptom.GUESSING)


def _warn_of_other_metrics(finiteness: Mapping[str, bool]) -> Iterator[Notice]:
    """Warn about metrics such as a precision, which can be NaN even if the model is usable.

    Warns:
        final-metric-not-finite: A metric of the final model is NaN or infinite, although the model
            has not diverged.
            Fix: Check how the metric is computed, for example for a division by zero.
    """
    names = [printable(name) for name, is_finite in finiteness.items() if not is_finite]
    if names:
        yield Notice(
            "final-metric-not-finite",
            f"the final value of {', '.join(names)} is not finite; check how it is computed",
        )


def _warn_of_devices_without_loss(run: ModelFacts) -> Iterator[Notice]:
    """Name the devices whose latest loss is not finite, if they are too few for a bad verdict.

    Warns:
        device-loss-not-finite: Some devices have reported a loss that is NaN or infinite, but too
            few for the run to count as diverged.
            Fix: Check the data and the evaluation on these devices.
    """
    from_round = min(run.rounds, 1)
    named = []
    for device, by_name in sorted(run.evidence.metrics.items()):
        losses = [ends for name, ends in by_name.items() if name.endswith("loss")]
        lacks_loss = any(ends.last is None and ends.last_round >= from_round for ends in losses)
        if lacks_loss and device not in run.departed and device not in run.attackers:
            named.append(device)

    if named:
        yield Notice(
            "device-loss-not-finite",
            f"{name_devices_briefly(named)} reported a loss that is not "
            "finite; check the data and the evaluation there",
            devices=tuple(named),
        )
