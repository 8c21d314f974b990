"""The tables of lab/studies/broken-sites/README.md."""

import math
from collections.abc import Callable, Iterable, Sequence
from statistics import median
from typing import NamedTuple

from bench.broken_sites.scenarios import AGGREGATORS, CHOICES, FAULTS, IID_ALPHA, Scenario
from bench.harness import Rows

_LOSS_CHECKS = ("loss", "worse")
_CHECKS = ("large", "small", "opposed", *_LOSS_CHECKS)  # the concerns that call a site broken
_Z = 1.96  # for 95% confidence


class Result(NamedTuple):
    """The `concern` of each site in a run's device table, and its loss on the final model."""

    scenario: Scenario
    concerns: list[str]
    losses: list[float | None]

    @property
    def named(self) -> set[int]:
        """The sites that the summary asks the user to check."""
        return {device for device, kind in enumerate(self.concerns) if kind in _CHECKS}

    @property
    def is_detected(self) -> bool:
        return self.scenario.broken in self.named


def _overall(results: Sequence[Result]) -> Rows:
    yield "Fault", "Names the broken site", "By its updates alone", "Names a healthy site"
    for fault in FAULTS:
        runs = _with_fault(results, fault)
        kinds = [run.concerns[run.scenario.broken] for run in runs]
        yield (
            fault,
            _rate(run.is_detected for run in runs),
            _rate(kind in _CHECKS and kind not in _LOSS_CHECKS for kind in kinds),
            _rate(bool(run.named - {run.scenario.broken}) for run in runs),
        )
    clean = _with_fault(results, "")
    yield "none, non-IID", "", "", _rate(bool(run.named) for run in clean if not _is_iid(run))
    yield "none, IID", "", "", _rate(bool(run.named) for run in clean if _is_iid(run))


def _by_skew(results: Sequence[Result]) -> Rows:
    yield "Split", "Sites", "Names the site with shifted labels", "False alarm in a clean run"
    for alpha in CHOICES["alpha"]:
        for sites in sorted(set(CHOICES["sites"])):
            runs = [
                run for run in results if (run.scenario.alpha, run.scenario.sites) == (alpha, sites)
            ]
            yield (
                f"α = {alpha:g}",
                str(sites),
                _rate(run.is_detected for run in _with_fault(runs, "shifted labels")),
                _rate(bool(run.named) for run in _with_fault(runs, "")),
            )


def _by_setting(results: Sequence[Result]) -> Rows:
    yield "Setting", *FAULTS, "false alarms"
    for name in ("task", "sizes", "training", "aggregator", "weights"):
        for option in dict.fromkeys(CHOICES[name]):
            runs = [run for run in results if getattr(run.scenario, name) == option]
            detected = [
                _fraction(run.is_detected for run in _with_fault(runs, fault)) for fault in FAULTS
            ]
            false_alarms = _fraction(bool(run.named) for run in _with_fault(runs, ""))
            yield f"{name}: {option}", *detected, false_alarms


def _ignored(results: Sequence[Result]) -> Rows:
    yield "Aggregator", "Clean runs with this warning", "Loss of the ignored sites"
    for aggregator in AGGREGATORS:
        runs = [run for run in _with_fault(results, "") if run.scenario.aggregator == aggregator]
        ratios = [ratio for run in runs for ratio in _relative_losses_of_ignored(run)]
        loss = f"{median(ratios):.1f} times the median" if ratios else ""
        yield aggregator, _rate("ignored" in run.concerns for run in runs), loss


def _relative_losses_of_ignored(run: Result) -> list[float]:
    typical = median(loss for loss in run.losses if loss is not None)
    pairs = zip(run.concerns, run.losses, strict=True)
    return [loss / typical for kind, loss in pairs if kind == "ignored" and loss is not None]


def _with_fault(results: Sequence[Result], fault: str) -> list[Result]:
    return [run for run in results if run.scenario.fault == fault]


def _is_iid(run: Result) -> bool:
    return run.scenario.alpha == IID_ALPHA


def _fraction(outcomes: Iterable[bool]) -> str:
    listed = list(outcomes)
    return f"{sum(listed)}/{len(listed)}"


def _rate(outcomes: Iterable[bool]) -> str:
    """The share of true outcomes, with its Wilson score interval."""
    listed = list(outcomes)
    n = len(listed)
    if not n:
        return ""
    share = sum(listed) / n
    center = (share + _Z**2 / (2 * n)) / (1 + _Z**2 / n)
    radius = _Z * math.sqrt(share * (1 - share) / n + _Z**2 / (4 * n**2)) / (1 + _Z**2 / n)
    return f"{share:.0%} of {n} ({max(center - radius, 0):.0%} to {center + radius:.0%})"


TABLES: dict[str, Callable[[Sequence[Result]], Rows]] = {
    "Detection and false alarms": _overall,
    "Shifted labels": _by_skew,
    "Results by setting": _by_setting,
    "Ignored sites": _ignored,
}
