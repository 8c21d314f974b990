"""The line with which the dashboard opens: the method, its result, and the attackers' part."""

from comlad.rounds import SITE_PREFIX
from comlad_server.dashboard._baselines import Comparison, main_metric
from comlad_server.records import RunStatus
from comlad_server.records.metric_names import format_score, in_words


def headline(method: str, status: RunStatus, attackers: str, comparison: Comparison | None) -> str:
    """State the outcome of a run so far. `attackers` is the text of `describe_attackers`."""
    subject = method[0].upper() + method[1:] if status.rounds else "Evaluation"
    state = status.verdict.kind if status.verdict else status.state
    score = _describe_score(status)
    for row in comparison.rows if comparison else ():
        if row.is_undefended:
            score += f" (final result without a defense: {row.score_text})"
    return f"{subject} ({state}): {score}. Attackers: {attackers}."


def _describe_score(status: RunStatus) -> str:
    """A phrase such as "accuracy 95.3%"."""
    metric = main_metric(status.metrics)
    if metric is None or status.metrics[metric] is None:
        return "no measured result"

    name = in_words(metric.removeprefix(SITE_PREFIX))
    text = f"{name} {format_score(metric, status.metrics[metric])}"
    if metric.startswith(SITE_PREFIX):
        text += f" according to {status.coverage.get(metric, 'the devices')}"
    return text
