"""The text with which the dashboard opens: the method, its result, and the attackers' part."""

from comlad.rounds.evaluation import SITE_PREFIX
from comlad_server.monitoring.dashboard.baselines import Comparison, main_metric
from comlad_server.records.metric_names import format_score, in_words, is_share
from comlad_server.records.status import RunState, RunStatus

_FAILURES = {
    "diverged": "has diverged",
    "untrained": "has left the model untrained",
    "skipped": "has skipped too many rounds",
}
_WEAK_RESULTS = {"worse": "has made the model worse", "not-improved": "has not improved the model"}


def headline(method: str, status: RunStatus, attackers: str, comparison: Comparison | None) -> str:
    """State the outcome of a run so far. `attackers` is the result of `describe_attackers`."""
    score = _describe_score(status)
    if not status.rounds and status.state == RunState.FINISHED:
        return f"The evaluated model has {score}." if score else "The evaluation has finished."

    subject = method[0].upper() + method[1:] if status.rounds else "The evaluation"
    if status.state == RunState.WAITING:
        return f"{subject} is waiting for {status.waiting_for or 'devices'}."

    if score and comparison:
        score += _describe_undefended(status, comparison)
    return f"{subject} {_describe_result(status, score)}. Attackers: {attackers}."


def _describe_result(status: RunStatus, score: str) -> str:
    verdict = status.verdict.kind if status.verdict else ""
    match status.state:
        case RunState.FAILED:
            return _FAILURES.get(verdict, "has failed")
        case RunState.STOPPED:
            return f"was stopped after {status.closed_rounds:,} of {status.rounds:,} rounds"
        case RunState.FINISHED if verdict in _WEAK_RESULTS:
            ending = f", ending at {score}" if score else ""
            return _WEAK_RESULTS[verdict] + ending
        case RunState.FINISHED:
            return f"reaches {score}" if score else "has finished without a measured result"
        case _:
            return f"is at {score}" if score else "has no measured result yet"


def _describe_score(status: RunStatus) -> str:
    """A phrase such as "95.3% accuracy"; empty if the main metric has no finite value."""
    metric = main_metric(status.metrics)
    score = None if metric is None else status.metrics[metric]
    if metric is None or score is None:
        return ""

    value = format_score(metric, score)
    name = in_words(metric.removeprefix(SITE_PREFIX))
    text = f"{value} {name}" if is_share(metric, score) else f"{name} {value}"
    if metric.startswith(SITE_PREFIX):
        coverage = status.coverage.get(metric)
        reporters = f"{coverage.sites} of {coverage.of} devices" if coverage else "the devices"
        text += f" according to {reporters}"
    return text


def _describe_undefended(status: RunStatus, comparison: Comparison) -> str:
    undefended = next((row for row in comparison.rows if row.is_undefended), None)
    if undefended is None or undefended.score is None:
        return ""
    if status.state == RunState.FINISHED:
        return f" ({undefended.score_text} without a defense)"
    return f" (a run without a defense ends at {undefended.score_text})"
