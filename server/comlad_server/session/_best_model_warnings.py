"""Warnings about a selection by a site metric that is missing, or that covers only some devices."""

import logging
from collections.abc import Collection

from comlad.config import format_ids
from comlad.errors import Notice, log_notice
from comlad.rounds import LOCAL_PREFIX, SITE_PREFIX
from comlad.system.printable import printable
from comlad_server.session._best_model import Selection

logger = logging.getLogger(__name__)

# The number of evaluations without the metric after which a run warns. Single evaluations may fail
# because devices are late.
_EVALUATIONS_UNTIL_WARNING = 3
_EVALUATE = "comlad.join(model, evaluate=function)"


class SelectionWarnings:
    """Logs each kind of problem once during a run, and lists the problems at its end."""

    def __init__(self) -> None:
        self._names: set[str] = set()  # the names of the latest combined site metrics
        self._evaluations_without_score = 0
        self._has_warned_of_coverage = False

    def after_round(self, selection: Selection, names: Collection[str], *, is_due: bool) -> None:
        """Check the selection after a round in which the devices reported these metrics."""
        if names:
            self._names = set(names)

        if is_due and selection.best is None:
            self._evaluations_without_score += 1
            if self._evaluations_without_score == _EVALUATIONS_UNTIL_WARNING:
                problem = "the run can neither select a best model nor stop early so far"
                notice = Notice(
                    "no-score-yet", f"{problem}, because {_missing_metric(selection, self._names)}"
                )
                log_notice(logger, notice)
        if selection.ignored and not self._has_warned_of_coverage:
            self._has_warned_of_coverage = True
            log_notice(logger, _describe_ignored(selection))

    def at_end(
        self,
        selection: Selection,
        names: Collection[str],
        *,
        has_unscored_rounds: bool,
        already_named: Collection[int] = (),
    ) -> list[Notice]:
        """The warnings for the summary.

        Args:
            selection: The selection after the reports on the final model.
            names: The names of the latest combined site metrics.
            has_unscored_rounds: True if the run has rounds, but none of them had a score.
            already_named: The devices that another warning names as missing from the best model's
                metrics.
        """
        best = selection.best
        if selection.site_metric is None:
            monitored = selection.settings.monitored
            if monitored is None or best is not None:
                return []
            return [
                Notice(
                    "monitored-metric-not-finite",
                    f"there is no best model, because {monitored} was never finite",
                )
            ]
        if best is None:
            return [
                Notice(
                    "monitored-metric-missing",
                    f"there is no best model, because {_missing_metric(selection, names)}",
                )
            ]
        if has_unscored_rounds:
            reason = _missing_metric(selection, self._names)
            return [
                Notice(
                    "best-model-is-last",
                    f"best/ is simply the last model, because during the rounds {reason}",
                )
            ]

        warnings = []
        if selection.ignored:
            warnings.append(_describe_ignored(selection))
        absent = selection.scorers.difference(best.by_device)
        if absent.difference(already_named):
            warnings.append(
                Notice(
                    "best-score-lacks-devices",
                    f"the score of best/ covers {len(best.by_device)} of the "
                    f"{len(selection.scorers)} devices that scored models, and lacks "
                    f"{_name(absent)}; to score it on all devices, start a run with rounds = 0 "
                    "from best/",
                    devices=tuple(sorted(absent)),
                )
            )
        return warnings


def _missing_metric(selection: Selection, names: Collection[str]) -> str:
    """Explain why the monitored metric has not arrived, given the names that have."""
    name = selection.site_metric
    if f"{LOCAL_PREFIX}{name}" in names:
        problem = f"the scripts measured {name} on their own weights instead of on the global model"
        return f"{problem}; return it from {_EVALUATE}"

    problem = f"too few devices reported {SITE_PREFIX}{name}"
    if names:
        reported = ", ".join(SITE_PREFIX + printable(other) for other in sorted(names))
        return f"{problem}; they reported {reported}"
    return f"{problem}; use --report, or {_EVALUATE} in a script"


def _describe_ignored(selection: Selection) -> Notice:
    count = "1 evaluation" if selection.ignored == 1 else f"{selection.ignored} evaluations"
    return Notice(
        "evaluations-ignored",
        f"{count} could neither replace the best model nor count toward patience, because devices "
        f"that scored other models were missing (last: {_name(selection.last_absent)}); if a "
        "device has left for good, resume with it in [devices] retired",
        devices=tuple(sorted(selection.last_absent)),
    )


def _name(devices: Collection[int]) -> str:
    noun = "devices" if len(devices) > 1 else "device"
    return f"{noun} {format_ids(devices)}"
