"""Warnings about a selection by a site metric that is missing, or that covers only some devices."""

from collections.abc import Collection, Iterator

from comlad.config import describe_devices
from comlad.errors import Notice, counted
from comlad.rounds import LOCAL_PREFIX, SITE_PREFIX
from comlad.system.printable import printable
from comlad_server.events.measurements import SelectionProblemsFound
from comlad_server.session import Selection, SessionResult

# The number of evaluations without the metric after which a run warns. Single evaluations may fail
# because devices are late.
_EVALUATIONS_UNTIL_WARNING = 3
_EVALUATE = "comlad.join(model, evaluate=function)"


def selection_warnings(problems: SelectionProblemsFound) -> Iterator[Notice]:
    """The problems of the selection so far. The log shows each kind once during a run."""
    if problems.unscored >= _EVALUATIONS_UNTIL_WARNING:
        problem = "the run can neither select a best model nor stop early so far"
        reason = _why_metric_is_missing(problems.metric, problems.reported_names)
        yield _missing_metric_notice(f"{problem}, because {reason}")
    if problems.ignored:
        yield _ignored_evaluations_notice(problems.ignored, problems.last_absent)


def best_model_warnings(result: SessionResult) -> Iterator[Notice]:
    """The summary's warnings about the final selection.

    Warns:
        monitored-metric-not-finite: There is no best model, because the monitored metric was always
            NaN or infinite.
            Fix: Check how the metric is computed, or monitor a different one in `[evaluation]`.
    """
    selection = result.selection
    latest = result.totals.sites

    if selection.site_metric is None:
        monitored = selection.settings.monitored
        if monitored is not None and selection.best is None:
            text = f"there is no best model, because {monitored} was never finite"
            yield Notice("monitored-metric-not-finite", text)
    elif selection.best is None:
        reason = _why_metric_is_missing(selection.site_metric, latest.get("metrics", ()))
        yield _missing_metric_notice(f"there is no best model, because {reason}")
    elif result.totals.rounds > 0 and not result.has_scored_rounds:
        reason = _why_metric_is_missing(selection.site_metric, result.reported_names)
        text = f"best/ is simply the last model, because during the rounds {reason}"
        yield _missing_metric_notice(text)
    else:
        is_best_latest = selection.best.rounds == latest.get("rounds")
        already_named = result.review.uncovered() if is_best_latest else ()
        yield from _coverage_warnings(selection, already_named)


def _coverage_warnings(selection: Selection, already_named: Collection[int]) -> Iterator[Notice]:
    """Warn about scores that lack devices, unless another warning has `already_named` them.

    Warns:
        best-score-lacks-devices: Some devices evaluated other models but not the best model, so its
            score does not cover their data.
            Fix: To evaluate it on all devices, start a run with `rounds = 0` and `start_from` set
            to the `best/` directory.
    """
    if selection.ignored:
        yield _ignored_evaluations_notice(selection.ignored, selection.last_absent)

    best = selection.best
    assert best is not None
    absent = selection.scorers.difference(best.by_device)
    if absent.difference(already_named):
        yield Notice(
            "best-score-lacks-devices",
            f"the score of best/ covers {len(best.by_device)} of the "
            f"{len(selection.scorers)} devices that scored models, and lacks "
            f"{describe_devices(absent)}; to score it on all devices, start a run with rounds = 0 "
            "from best/",
            devices=tuple(sorted(absent)),
        )


def _missing_metric_notice(text: str) -> Notice:
    """The warning about rounds without a score, during a run or after it.

    Warns:
        monitored-metric-missing: Too few devices report the monitored metric, so the run cannot
            compare models or stop early.
            Fix: Check the metric's name in [evaluation]. Report it with
            `comlad.join(model, evaluate=function)` in a script.
    """
    return Notice("monitored-metric-missing", text)


def _why_metric_is_missing(name: str, names: Collection[str]) -> str:
    """Explain why the monitored metric has not arrived, given the names that have."""
    if f"{LOCAL_PREFIX}{name}" in names:
        problem = f"the scripts measured {name} on their own weights instead of on the global model"
        return f"{problem}; return it from {_EVALUATE}"

    problem = f"too few devices reported {SITE_PREFIX}{name}"
    if names:
        reported = ", ".join(SITE_PREFIX + printable(other) for other in sorted(names))
        return f"{problem}; they reported {reported}"
    return f"{problem}; use {_EVALUATE} in a script"


def _ignored_evaluations_notice(ignored: int, last_absent: Collection[int]) -> Notice:
    """The warning about evaluations that were too incomplete to compare.

    Warns:
        evaluations-ignored: Devices were missing from some evaluations, which could therefore
            neither select the best model nor count toward `evaluation.patience`.
            Fix: If a device has left for good, add it to `devices.retired`, and resume the run.
    """
    return Notice(
        "evaluations-ignored",
        f"{counted(ignored, 'evaluation')} could neither replace the best model nor count toward "
        "patience, because devices that scored other models were missing "
        f"(last: {describe_devices(last_absent)}); if a device has left for good, resume with it "
        "in [devices] retired",
        devices=tuple(sorted(last_absent)),
    )
