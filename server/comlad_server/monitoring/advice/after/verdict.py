"""Complete the session's verdict with the grade of a successful run."""

from collections.abc import Iterator, Mapping

from msgspec.structs import replace

from comlad.errors import Notice
from comlad.system.printable import printable
from comlad_server.monitoring.advice.after.grade_inputs import GradeInputs
from comlad_server.monitoring.advice.after.quality import grade_model
from comlad_server.records.device_review import name_devices_briefly
from comlad_server.records.summary import RunAdvice
from comlad_server.records.verdict import Verdict


def advise_on_verdict(run: GradeInputs, verdict: Verdict) -> RunAdvice:
    """The grade of a successful run, and the warnings about its metrics."""
    warnings = []
    if verdict.is_about_the_model and verdict.kind != "diverged":
        warnings = [*_warn_of_other_metrics(run.finiteness()), *_warn_of_devices_without_loss(run)]

    if verdict.kind == "unchecked":
        graded = grade_model(run)
        return replace(graded, notices=[*graded.notices, *warnings])
    return RunAdvice(notices=warnings)


def _warn_of_other_metrics(finiteness: Mapping[str, bool]) -> Iterator[Notice]:
    """Warn about metrics such as a precision, which can be NaN even if the model is usable."""
    names = [printable(name) for name, is_finite in finiteness.items() if not is_finite]
    if names:
        yield _not_finite_notice(f"the final value of {', '.join(names)}")


def _warn_of_devices_without_loss(run: GradeInputs) -> Iterator[Notice]:
    """Name the devices whose latest loss is not finite, if they are too few for a bad verdict."""
    from_round = min(run.rounds, 1)
    named = []
    for device, by_name in sorted(run.evidence.metrics.items()):
        losses = [ends for name, ends in by_name.items() if name.endswith("loss")]
        lacks_loss = any(ends.last is None and ends.last_round >= from_round for ends in losses)
        if lacks_loss and device not in run.departed and device not in run.attackers:
            named.append(device)

    if named:
        yield _not_finite_notice(f"the loss of {name_devices_briefly(named)}", tuple(named))


def _not_finite_notice(subject: str, devices: tuple[int, ...] = ()) -> Notice:
    """The warning about a metric of the final model, or about the loss of some devices.

    Warns:
        final-metric-not-finite: A metric is NaN or infinite, although the model has not diverged.
            Fix: Check the data, and how the metric is computed.
    """
    text = f"{subject} is not finite; check the data, and how it is computed"
    return Notice("final-metric-not-finite", text, devices)
