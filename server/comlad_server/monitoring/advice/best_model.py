"""Warnings about a selection by a site metric that is missing, or that covers only some devices."""

from collections.abc import Collection, Iterator

from comlad.config.arguments import describe_devices
from comlad.errors import Notice
from comlad.rounds.evaluation import SITE_PREFIX
from comlad.system.printable import printable
from comlad_server.monitoring.advice.devices.missing import partial_metrics_notice
from comlad_server.records.events.measurements import SelectionProblemsFound
from comlad_server.training.progress.best_model import Selection
from comlad_server.training.progress.result import SessionResult

# The number of evaluations without the metric after which a run warns. Single evaluations may fail
# because devices are late.
_EVALUATIONS_UNTIL_WARNING = 3


def selection_warnings(problems: SelectionProblemsFound) -> Iterator[Notice]:
    """The problems of the selection so far. The log shows each kind once during a run."""
    if problems.unscored >= _EVALUATIONS_UNTIL_WARNING:
        yield _missing_metric_notice(SITE_PREFIX + problems.metric, problems.reported_names)
    if problems.ignored:
        yield _ignored_evaluations_notice(problems.ignored, problems.last_absent)


def best_model_warnings(result: SessionResult) -> Iterator[Notice]:
    """The summary's warnings about the final selection."""
    selection = result.selection
    latest = result.totals.sites
    monitored = selection.settings.monitored
    if monitored is None:
        return

    if selection.best is None:
        yield _missing_metric_notice(monitored, latest.get("metrics", ()))
    elif selection.site_metric is None:
        return
    elif result.totals.rounds > 0 and not result.has_scored_rounds:
        yield _missing_metric_notice(monitored, result.reported_names)
    else:
        is_best_latest = selection.best.rounds == latest.get("rounds")
        already_named = result.review.uncovered() if is_best_latest else ()
        yield from _coverage_warnings(selection, already_named)


def _coverage_warnings(selection: Selection, already_named: Collection[int]) -> Iterator[Notice]:
    """Warn about scores that lack devices, unless another warning has `already_named` them."""
    if selection.ignored:
        yield _ignored_evaluations_notice(selection.ignored, selection.last_absent)

    best = selection.best
    assert best is not None
    absent = selection.scorers.difference(best.by_device)
    if absent.difference(already_named):
        text = (
            f"the score of best/ covers {len(best.by_device)} of the "
            f"{len(selection.scorers)} devices that scored models, and lacks "
            f"{describe_devices(absent)}; to score it on all devices, start a run with rounds = 0 "
            "from best/"
        )
        yield partial_metrics_notice(text, absent)


def _missing_metric_notice(metric: str, reported: Collection[str]) -> Notice:
    """The warning about rounds without a score, given the names that the devices have reported.

    Warns:
        monitored-metric-missing: The monitored metric is not finite, or too few devices report it,
            so the run cannot compare models or stop early.
            Fix: Check the metric's name in `[evaluation]`, and how it is computed. A script reports
            it with `comlad.join(model, evaluate=function)`.
    """
    names = ", ".join(SITE_PREFIX + printable(name) for name in sorted(reported))
    return Notice(
        "monitored-metric-missing",
        "the run can neither select a best model nor stop early, because the rounds had too few "
        f"finite values of {metric} (site metrics: {names or 'none'}); check its name and its "
        "computation, and in a script, return it from comlad.join(model, evaluate=function)",
    )


def _ignored_evaluations_notice(ignored: int, last_absent: Collection[int]) -> Notice:
    """The warning about evaluations that were too incomplete to compare."""
    text = (
        f"{ignored} of the evaluations could neither replace the best model nor count toward "
        "patience, because devices that scored other models were missing "
        f"(last: {describe_devices(last_absent)}); if a device has left for good, resume with it "
        "in [devices] retired"
    )
    return partial_metrics_notice(text, last_absent)
