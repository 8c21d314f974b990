"""Federated standardization: the column statistics that devices disclose, and their aggregation.

All devices must standardize a feature in the same way, and the server's samples may not be
representative. Before the first round, each device therefore reports a mean and a standard
deviation for every *open* column: a feature or regression target that needs standardizing and
whose scale the experiment does not set.

`disclosed_scales` is the only function here whose result leaves a device.
"""

from collections.abc import Mapping
from dataclasses import replace
from typing import TypeVar

import numpy as np

from comlad.datasets._device_data import described_encoding, read_test_samples
from comlad.datasets._encoding import Scales
from comlad.datasets._plausibility import FAR, far_columns, names_where
from comlad.datasets._sample_data import SampleData, is_on_devices
from comlad.datasets._samples import Array, Samples

T = TypeVar("T", bound=SampleData)

# The mean and standard deviation of one or two samples would reveal the samples.
_MIN_SAMPLES = 5
# The significant bits of a disclosed standard deviation; training needs no more.
_BITS = 4
_REMEDY = "set [problem] means and deviations to choose the scales"
_CHECK_UNITS = "check that all devices use the same unit"


def open_columns(problem: object) -> tuple[str, ...]:
    """The columns whose scales are not known yet; the label comes last."""
    if not is_on_devices(problem):
        return ()
    features = described_encoding(problem).feature_names if _lacks_scales(problem) else ()
    return (*features, problem.label) if _lacks_label_scale(problem) else features


def disclosed_scales(problem: SampleData, samples: Samples) -> Scales | None:
    """The rounded scales that a device reports for the open columns of its arranged samples.

    Both numbers are multiples of a power of two between 1/16 and 1/8 of the standard deviation.
    For a constant column, the mean is exact. Returns None if no column is open or if the device
    has fewer than 5 samples.
    """
    if len(samples.labels) < _MIN_SAMPLES or not open_columns(problem):
        return None
    means, deviations = _open_scales(problem, samples)
    steps = np.ldexp(1.0, np.frexp(deviations)[1] - _BITS)
    rounded = np.where(deviations > 0, np.round(means / steps) * steps, means)
    return Scales(rounded, np.round(deviations / steps) * steps)


def with_common_scales(problem: T, reports: Mapping[int, Scales], f: int) -> tuple[T, list[str]]:
    """Set the scales of the open columns from the devices' reports; also return warnings.

    The mean is the trimmed mean of the reported means. The variance is the trimmed mean of the
    devices' mean squared distances from it, so it includes the differences between devices.
    Trimming f values at each end keeps both within the range of the honest reports.

    Args:
        problem: A problem with open columns.
        reports: The reports by device id. With 2f or fewer, the server's samples are used instead.
        f: The number of Byzantine devices to tolerate.
    """
    names, test = open_columns(problem), read_test_samples(problem)[1]
    if len(reports) <= 2 * f:
        reason = (
            f"only {len(reports)} devices reported column statistics, but {2 * f + 1} are required "
            f"(each with at least {_MIN_SAMPLES} samples)"
        )
        if test is not None:
            problem, warnings = with_test_scales(problem, test)
            return problem, [f"{reason}; standardizing with the test set instead", *warnings]
        scales = Scales(np.zeros(len(names)), np.ones(len(names)))
        return _with_scales(problem, scales), [f"{reason}, so nothing is scaled; {_REMEDY}"]
    devices = sorted(reports)
    means, deviations = np.stack([reports[device] for device in devices], axis=1)
    mean = _trimmed_mean(means, f)
    squares = deviations**2 + (means - mean) ** 2
    deviation = np.sqrt(_trimmed_mean(squares, f))
    warnings = []
    if rare := names_where(names, (deviation == 0) & squares.any(axis=0)):
        warnings.append(
            f"{rare}: not scaled, because it varies on at most {f} devices, which could be "
            f"Byzantine. A robust aggregator may keep its weight at 0; {_REMEDY}"
        )
    if test is not None and test.features.ndim == 2:
        is_constant = _open_scales(problem, test).deviations == 0
        if untested := names_where(names, is_constant & (deviation > 0)):
            warnings.append(
                f"{untested}: constant in the test set but not on the devices, so the test metrics "
                "may not be representative"
            )
    deviation[deviation == 0] = 1  # the column may vary on trimmed or late-joining devices
    is_far = np.sqrt(squares) > FAR * deviation
    if far := names_where(names, is_far.any(axis=0)):
        ids = names_where(tuple(map(str, devices)), is_far.any(axis=1))
        warnings.append(
            f"{far}: devices {ids} report values more than {FAR} standard deviations from the "
            f"common mean; {_CHECK_UNITS}, or {_REMEDY}"
        )
    problem = _with_scales(problem, Scales(mean, deviation))
    if test is not None and (far := far_columns(described_encoding(problem), test.features)):
        warnings.append(f"{far}: the test set differs greatly from the devices; check the units")
    return problem, warnings


def with_test_scales(problem: T, test: Samples) -> tuple[T, list[str]]:
    """Set the scales of the open columns from the server's samples; also return warnings."""
    means, deviations = _open_scales(problem, test)
    constant = names_where(open_columns(problem), deviations == 0)
    warnings = [f"{constant}: not scaled (constant in the test set); {_REMEDY}"] if constant else []
    return _with_scales(problem, Scales(means, np.where(deviations > 0, deviations, 1))), warnings


def scale_warnings(problem: SampleData, samples: Mapping[int, Samples]) -> list[str]:
    """Warn about features of the devices' arranged samples that do not fit the problem's scales."""
    encoding = described_encoding(problem)
    if encoding.scales is None or len(encoding.shape) > 1:
        return []
    means, deviations = encoding.scales
    own = [Scales.of(each.features) for each in samples.values()]
    distances = np.max([np.hypot(each.deviations, each.means - means) for each in own], axis=0)
    is_far, names = distances > FAR * deviations, encoding.feature_names
    warnings = []
    if ignored := names_where(names, is_far & (deviations == 0)):
        warnings.append(f"{ignored}: varies in --data, but [problem] deviations = 0 disables it")
    if far := names_where(names, is_far & (deviations > 0)):
        warnings.append(
            f"{far}: values in --data are more than {FAR} standard deviations from the "
            f"experiment's mean; {_CHECK_UNITS}"
        )
    return warnings


def _lacks_scales(problem: SampleData) -> bool:
    return not problem.means and problem.standardizes(described_encoding(problem).shape)


def _lacks_label_scale(problem: SampleData) -> bool:
    return problem.label_scale is None and problem.standardizes_labels()


def _open_scales(problem: SampleData, samples: Samples) -> Scales:
    parts = [Scales.of(samples.features)] if _lacks_scales(problem) else []
    if _lacks_label_scale(problem):
        parts.append(Scales.of(samples.labels))
    return Scales(*np.concatenate(parts, axis=1))


def _with_scales(problem: T, scales: Scales) -> T:
    means, deviations = scales.means.tolist(), scales.deviations.tolist()
    if _lacks_label_scale(problem):
        problem = replace(problem, label_scale=(means.pop(), deviations.pop()))
    return replace(problem, means=tuple(means), deviations=tuple(deviations)) if means else problem


def _trimmed_mean(rows: Array, f: int) -> Array:
    kept = np.sort(rows, axis=0)[f : len(rows) - f]
    # Clip, because rounding can move the mean of equal numbers away from their value.
    return np.asarray(np.clip(kept.mean(axis=0), kept[0], kept[-1]))
