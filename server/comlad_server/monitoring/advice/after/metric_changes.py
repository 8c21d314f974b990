"""Compare a run's last metrics with its first and its best ones. These are pure functions.

Each device's latest value is compared with its own earlier values, because honest devices differ
from each other much more than a run changes them. A device that claims a false peak therefore
spoils only its own comparison, which is trimmed like any other outlier.
"""

import math
import sys
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from comlad.rounds.evaluation import SITE_PREFIX, Evaluation, is_local_metric
from comlad.rounds.script_reports import LOCAL_PREFIX
from comlad_server.monitoring.advice.after.grade_inputs import GradeInputs
from comlad_server.records.metric_names import (
    compared_names,
    full_score,
    importance,
    sign_of_worsening,
    standard_name,
)
from comlad_server.training.progress.judgment import MetricEnds, needed_witnesses

# A metric such as a loss is clearly worse if it has risen by more than this share.
_MAX_RELATIVE_RISE = 0.2
# The loss of a converged model is near zero, and fluctuates by a larger share. A rise below this
# amount therefore counts only if it also exceeds `_MAX_NOISE_FACTOR`.
_NEGLIGIBLE_RISE = 0.01
# The factor by which a tiny loss, or the loss of a single batch, can rise by chance.
_MAX_NOISE_FACTOR = 10
# A metric such as an accuracy is clearly worse if it has fallen by this share of a perfect score.
_MAX_FALL = 0.05
# The multiples of these tolerances up to which a metric is flat, and above which it is far worse.
_FLAT_MULTIPLE = 0.4
_FAR_MULTIPLE = 2.5

# A metric has improved only if it has changed by more than this share of its initial value, and has
# kept this share of its best gain.
_MIN_RELATIVE_GAIN = 1e-4
_MIN_KEPT_GAIN = 0.1

# A score has collapsed if it has lost a third of its best gain, and this share of a perfect score.
_COLLAPSE_FALL = 0.2
# With many classes, even the peak is low. Losing half of it then counts, down to this share.
_MIN_COLLAPSE_FALL = 0.1


class MetricChange(NamedTuple):
    """The change of one metric during a run."""

    name: str
    first: float
    best: float
    last: float
    rounds: int  # the number of rounds that produced the model with the last value
    is_better: bool
    is_clearly_better: bool
    is_flat_or_better: bool
    is_clearly_worse: bool
    is_far_worse: bool  # by more than a few samples of a small test set can explain
    has_collapsed: bool  # it is far worse than its best value


class _Margins(NamedTuple):
    """The amount by which each finding of `MetricChange` holds; it is negative if it does not."""

    better: float
    clearly_better: float
    flat_or_better: float
    clearly_worse: float
    far_worse: float
    collapsed: float


def metric_changes(run: GradeInputs) -> list[MetricChange]:
    """The changes of all comparable metrics by importance. In a tie, the server's come first."""
    on_devices = reported_changes(run.reported_metrics(), run.evaluation, run.devices.tolerated)
    changes = [*_server_changes(run), *on_devices]
    return sorted(changes, key=lambda change: importance(change.name, run.evaluation))


def _server_changes(run: GradeInputs) -> Iterator[MetricChange]:
    """Compare the server's metrics of the final model with its earlier ones."""
    for name in compared_names(run.final, run.evaluation):
        first = run.initial.get(name)
        last = run.final[name]
        if first is None or last is None:
            continue
        sign = sign_of_worsening(name, run.evaluation)
        best = _best_of([first, last, *run.ranges.get(name, ())], sign)
        margins = _margins(name, sign, first=first, best=best, last=last)
        # Only a model that has already converged can lose a little by chance.
        is_exact = run.starts_untrained and name == "loss"
        yield MetricChange(
            name,
            first=first,
            best=best,
            last=last,
            rounds=run.rounds,
            is_better=margins.better > 0,
            is_clearly_better=margins.clearly_better > 0,
            is_flat_or_better=margins.flat_or_better >= 0,
            is_clearly_worse=last > first if is_exact else margins.clearly_worse > 0,
            is_far_worse=margins.far_worse > 0,
            has_collapsed=margins.collapsed > 0,
        )


def reported_changes(
    reported: Mapping[str, Sequence[MetricEnds]], evaluation: Evaluation, f: int
) -> Iterator[MetricChange]:
    """Compare the devices' latest metrics with their earlier ones. Up to f devices may lie."""
    names = compared_names(reported, evaluation)
    names += [name for name in (f"{SITE_PREFIX}{LOCAL_PREFIX}loss",) if name in reported]
    for name in names:
        sign = sign_of_worsening(name, evaluation)
        if change := _paired_change(name, reported[name], sign, f):
            yield change


def trimmed_mean(values: Sequence[float], f: int) -> float:
    """The mean without the f lowest and f highest values; the median if there are too few."""
    trim = min(f, (len(values) - 1) // 2)
    kept = sorted(values)[trim : len(values) - trim]
    return sum(value / len(kept) for value in kept)


def _best_of(values: Sequence[float], sign: int) -> float:
    return min(values) if sign > 0 else max(values)


def _margins(name: str, sign: int, *, first: float, best: float, last: float) -> _Margins:
    """Compare three values from one source. Only `last` may be infinite."""
    worsening = sign * (last - first)
    best_gain = sign * (first - best)
    needed_gain = max(_MIN_RELATIVE_GAIN * abs(first), _MIN_KEPT_GAIN * best_gain)
    if sign > 0:
        tolerance = _tolerated_rise(name, first)
        collapsed = _excess_rebound(name, first=first, best=best, last=last)
    else:
        unit = full_score(name, best)
        tolerance = _MAX_FALL * max(unit, abs(first))
        collapsed = best - last - _tolerated_fall_from_peak(best, best_gain, unit)

    margins = _Margins(
        better=-worsening - needed_gain,
        clearly_better=-worsening - tolerance,
        flat_or_better=_FLAT_MULTIPLE * tolerance - worsening,
        clearly_worse=worsening - tolerance,
        far_worse=worsening - _FAR_MULTIPLE * tolerance,
        collapsed=collapsed,
    )
    # Huge false metrics can overflow. NaN cannot be sorted, so it would defeat the trimming.
    return _Margins(*(-math.inf if math.isnan(margin) else margin for margin in margins))


def _tolerated_rise(name: str, first: float) -> float:
    """The largest rise of a metric such as a loss that may be noise."""
    size = abs(first)
    noise = min((_MAX_NOISE_FACTOR - 1) * size, sys.float_info.max)
    if is_local_metric(name):  # it is often the loss of one batch
        return max(noise, _NEGLIGIBLE_RISE)
    return max(_MAX_RELATIVE_RISE * size, min(noise, _NEGLIGIBLE_RISE))


def _tolerated_fall_from_peak(peak: float, best_gain: float, unit: float) -> float:
    noise = min(_COLLAPSE_FALL * unit, max(peak / 2, _MIN_COLLAPSE_FALL * unit))
    # An untrained model's R² can be far below 0, which must not excuse a fall.
    return max(noise, min(best_gain, unit) / 3)


def _excess_rebound(name: str, *, first: float, best: float, last: float) -> float:
    """The amount by which a metric such as a loss has risen too far from its minimum."""
    if standard_name(name) == "perplexity" and best >= 1:
        first, best, last = map(math.log, (first, best, last))
    tolerated = max((first - best) / 2, abs(first) / 3, _tolerated_rise(name, best))
    return last - best - tolerated


def _paired_change(
    name: str, values: Sequence[MetricEnds], sign: int, f: int
) -> MetricChange | None:
    """Compare each device with itself; None if at most f devices have two values.

    If a bad finding holds on all honest devices, or on none, attackers cannot change it.
    """
    firsts = []
    bests = []
    lasts = []
    last_rounds = []
    for ends in _earliest(values, f):
        if ends.first is not None and ends.first_round < ends.last_round:
            firsts.append(ends.first)
            bests.append(_best_of(ends.finite_values, sign))
            lasts.append(sign * math.inf if ends.last is None else ends.last)
            last_rounds.append(ends.last_round)
    if len(firsts) <= f:
        return None

    by_device = [
        _margins(name, sign, first=first, best=best, last=last)
        for first, best, last in zip(firsts, bests, lasts, strict=True)
    ]
    return MetricChange(
        name,
        first=trimmed_mean(firsts, f),
        best=trimmed_mean(bests, f),
        last=trimmed_mean(lasts, f),
        rounds=sorted(last_rounds, reverse=True)[f],
        is_better=trimmed_mean([each.better for each in by_device], f) > 0,
        is_clearly_better=trimmed_mean([each.clearly_better for each in by_device], f) > 0,
        is_flat_or_better=trimmed_mean([each.flat_or_better for each in by_device], f) >= 0,
        is_clearly_worse=_is_witnessed([each.clearly_worse for each in by_device], f),
        is_far_worse=_is_witnessed([each.far_worse for each in by_device], f),
        has_collapsed=_is_witnessed([each.collapsed for each in by_device], f),
    )


def _is_witnessed(margins: Sequence[float], f: int) -> bool:
    """Return True if a bad finding holds on enough devices, and on average."""
    witness_count = sum(margin > 0 for margin in margins)
    return witness_count >= needed_witnesses(len(margins), f) and trimmed_mean(margins, f) > 0


def _earliest(values: Sequence[MetricEnds], f: int) -> list[MetricEnds]:
    """Drop the devices that began to report late, but keep enough for an honest majority."""
    oldest_first = sorted(ends.first_round for ends in values)
    newest_kept = oldest_first[: 2 * f + 1][-1]
    return [ends for ends in values if ends.first_round <= newest_kept]
