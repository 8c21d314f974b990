"""Compare a run's first and last metrics, for the verdict. These are pure functions.

comlad does not guess whether a metric should rise or fall. It compares only the metric that
[evaluation] names, and those with a standard name.

Each device's latest value is compared with its own first value, because honest devices differ from
each other much more than a run changes them.
"""

import math
import re
import sys
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import NamedTuple

from comlad.rounds import LOCAL_PREFIX, SITE_PREFIX, Evaluation, is_local_metric
from comlad_server.records import Metrics
from comlad_server.session._training_evidence import MetricEnds

# The standard names, which may have a prefix as in "val_loss". The direction of any other metric is
# known only from [evaluation].
_LOWER_IS_BETTER = ("loss", "rmse", "perplexity")
_HIGHER_IS_BETTER = ("accuracy", "r2", "f1", "auc")
# These metrics come first in a verdict.
_MAIN_NAMES = ("loss", "held_out_loss", "balanced_accuracy", "accuracy", "r2")

# A metric such as a loss is clearly worse if it has risen by more than this share.
_MAX_RELATIVE_RISE = 0.2
# The loss of a converged model is near zero, and fluctuates by a larger share. A rise below this
# amount therefore counts only if it also exceeds `_MAX_NOISE_FACTOR`.
_NEGLIGIBLE_RISE = 0.01
# The factor by which a tiny loss, or the loss of a single batch, can rise by chance.
_MAX_NOISE_FACTOR = 10
# A metric such as an accuracy is clearly worse if it has fallen by more than this amount. Above 1,
# as for a percentage, this is a share of the initial value.
_MAX_FALL = 0.05
# A metric has improved only if it has changed by more than this share of its initial value.
_MIN_RELATIVE_GAIN = 1e-4


class MetricChange(NamedTuple):
    """The change of one metric during a run."""

    name: str
    first: float
    last: float
    rounds: int  # the number of rounds that produced the model with the last value
    is_better: bool
    is_clearly_better: bool
    is_clearly_worse: bool


def server_changes(
    initial: Metrics, final: Metrics, evaluation: Evaluation, *, rounds: int, starts_untrained: bool
) -> Iterator[MetricChange]:
    """Compare the server's metrics of the initial model with those after `rounds` rounds."""
    for name in _compared_names(final, evaluation):
        first = initial.get(name)
        last = final[name]
        if first is None or last is None:
            continue
        sign = sign_of_worsening(name, evaluation)
        worsening = sign * (last - first)
        # Only a model that has already converged can lose a little by chance.
        is_exact = starts_untrained and name == "loss"
        tolerance = _tolerance(name, first, sign)
        yield MetricChange(
            name,
            first,
            last,
            rounds,
            is_better=_excess_gain(first, worsening) > 0,
            is_clearly_better=-worsening > tolerance,
            is_clearly_worse=worsening > (0 if is_exact else tolerance),
        )


def reported_changes(
    reported: Mapping[str, Sequence[MetricEnds]], evaluation: Evaluation, f: int
) -> Iterator[MetricChange]:
    """Compare the devices' first and latest metrics, by name. Up to f devices may lie."""
    names = _compared_names(reported, evaluation, SITE_PREFIX)
    names += [name for name in (f"{SITE_PREFIX}{LOCAL_PREFIX}loss",) if name in reported]
    for name in names:
        sign = sign_of_worsening(name, evaluation)
        if change := _paired_change(name, reported[name], sign, f):
            yield change


def sign_of_worsening(name: str, evaluation: Evaluation) -> int:
    """Return 1 if a higher value is worse, −1 if it is better, and 0 if that is unknown."""
    if name == evaluation.monitored:
        return 1 if evaluation.minimize else -1
    last_word = re.split("[_/]", name)[-1]
    if last_word in _LOWER_IS_BETTER:
        return 1
    return -1 if last_word in _HIGHER_IS_BETTER else 0


def needed_witnesses(device_count: int, f: int) -> int:
    """The number of devices, out of `device_count`, that must agree on a bad finding."""
    return max(min(2 * f + 1, device_count - f), f + 1)


def _compared_names(names: Collection[str], evaluation: Evaluation, prefix: str = "") -> list[str]:
    """The scores whose direction is known, the main one first. All names begin with `prefix`."""
    misleading = []
    if f"{prefix}balanced_accuracy" in names:
        # With rare classes, a model that always predicts one class has a high plain accuracy, and
        # one that guesses can have a higher F1 score than a trained model.
        misleading += [f"{prefix}accuracy", f"{prefix}f1"]
    if f"{prefix}loss" in names and f"{prefix}accuracy" in names:
        # A classifier's held-out loss rises with its confidence, even while its accuracy improves.
        misleading.append(f"{prefix}held_out_loss")

    main_names = [prefix + name for name in _MAIN_NAMES]
    standard = [
        name
        for name in (*main_names, *sorted(names))
        if name not in misleading and not is_local_metric(name)
    ]
    candidates = dict.fromkeys([evaluation.monitored or "", *standard])
    return [name for name in candidates if name in names and sign_of_worsening(name, evaluation)]


def _tolerance(name: str, first: float, sign: int) -> float:
    """The largest worsening of a metric that may be noise."""
    size = abs(first)
    if sign < 0:
        return _MAX_FALL * max(size, 1)
    # An infinite tolerance could give NaN, which would defeat the trimming of false metrics.
    noise = min((_MAX_NOISE_FACTOR - 1) * size, sys.float_info.max)
    if is_local_metric(name):  # it is often the loss of one batch
        return max(noise, _NEGLIGIBLE_RISE)
    return max(_MAX_RELATIVE_RISE * size, min(noise, _NEGLIGIBLE_RISE))


def _excess_gain(first: float, worsening: float) -> float:
    """The amount by which a metric's improvement exceeds a negligible one."""
    return -worsening - _MIN_RELATIVE_GAIN * abs(first)


def _paired_change(
    name: str, values: Sequence[MetricEnds], sign: int, f: int
) -> MetricChange | None:
    """Compare each device with itself; None if at most f devices have two values.

    If the metric is clearly worse on all honest devices, or on none, attackers cannot change that
    finding.
    """
    firsts = []
    lasts = []
    last_rounds = []
    for ends in _earliest(values, f):
        if ends.first is not None and ends.first_round < ends.last_round:
            firsts.append(ends.first)
            lasts.append(sign * math.inf if ends.last is None else ends.last)
            last_rounds.append(ends.last_round)
    if len(firsts) <= f:
        return None

    worsenings = [sign * (last - first) for first, last in zip(firsts, lasts, strict=True)]
    tolerances = [_tolerance(name, first, sign) for first in firsts]
    excesses = [each - limit for each, limit in zip(worsenings, tolerances, strict=True)]
    clear_gains = [-each - limit for each, limit in zip(worsenings, tolerances, strict=True)]
    gains = [
        _excess_gain(first, worsening) for worsening, first in zip(worsenings, firsts, strict=True)
    ]
    has_witnesses = sum(excess > 0 for excess in excesses) >= needed_witnesses(len(firsts), f)
    return MetricChange(
        name,
        first=_trimmed_mean(firsts, f),
        last=_trimmed_mean(lasts, f),
        rounds=sorted(last_rounds, reverse=True)[f],
        is_better=_trimmed_mean(gains, f) > 0,
        is_clearly_better=_trimmed_mean(clear_gains, f) > 0,
        is_clearly_worse=has_witnesses and _trimmed_mean(excesses, f) > 0,
    )


def _trimmed_mean(values: Sequence[float], f: int) -> float:
    """The mean without the f lowest and f highest values; the median if there are too few."""
    trim = min(f, (len(values) - 1) // 2)
    kept = sorted(values)[trim : len(values) - trim]
    return sum(value / len(kept) for value in kept)


def _earliest(values: Sequence[MetricEnds], f: int) -> list[MetricEnds]:
    """Drop the devices that began to report late, but keep enough for an honest majority."""
    oldest_first = sorted(ends.first_round for ends in values)
    newest_kept = oldest_first[: 2 * f + 1][-1]
    return [ends for ends in values if ends.first_round <= newest_kept]
