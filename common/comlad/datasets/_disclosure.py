"""The statistics that devices disclose of their samples, and the scales that are made of them.

All devices must standardize a feature alike, and the server's samples may be unlike theirs. So
before the first round each device states a mean and a deviation for every *open* column: a feature,
or the label of a regression, that is to be standardized and whose scale the experiment lacks.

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

# The keys of [problem] that have scales.
SCALE_KEYS = ("means", "deviations", "label_scale")

# The mean and the deviation of one or two samples are the samples.
_MIN_SAMPLES = 5
# The significant bits of a disclosed deviation; training needs no more.
_BITS = 4
_REMEDY = "[problem] means and deviations set the scales"


def open_columns(problem: object) -> tuple[str, ...]:
    """The names of the columns whose scales are still to be found; the label comes last."""
    if not is_on_devices(problem):
        return ()
    features = described_encoding(problem).feature_names if _lacks_scales(problem) else ()
    return (*features, problem.label) if _lacks_label_scale(problem) else features


def disclosed_scales(problem: SampleData, samples: Samples) -> Scales | None:
    """The rounded scales that a device states for the open columns of its arranged samples.

    Both numbers are multiples of a power of two between 1/16 and 1/8 of the deviation. Of a
    constant column the mean is its value. None if no column is open, or with fewer than 5 samples.
    """
    if len(samples.labels) < _MIN_SAMPLES or not open_columns(problem):
        return None
    means, deviations = _open_scales(problem, samples)
    steps = np.ldexp(1.0, np.frexp(deviations)[1] - _BITS)
    rounded = np.where(deviations > 0, np.round(means / steps) * steps, means)
    return Scales(rounded, np.round(deviations / steps) * steps)


def with_common_scales(problem: T, stated: Mapping[int, Scales], f: int) -> tuple[T, list[str]]:
    """Set the scales of the open columns from those that devices state; returns warnings, too.

    The mean is the trimmed mean of theirs. The variance is the trimmed mean of their mean squared
    distances from it, so that it includes the differences between devices. With f values trimmed at
    each end, both are within the range of the honest devices' values.

    Args:
        problem: A problem with open columns.
        stated: By device id. With 2f or fewer, the scales are those of the server's samples.
        f: The number of devices that may be Byzantine.
    """
    names, test = open_columns(problem), read_test_samples(problem)[1]
    if len(stated) <= 2 * f:
        reason = (
            f"{len(stated)} devices stated their scales, for which each needs {_MIN_SAMPLES} "
            f"samples: must be more than {2 * f}"
        )
        if test is not None:
            problem, warnings = with_test_scales(problem, test)
            return problem, [f"{reason}. The scales are those of test", *warnings]
        scales = Scales(np.zeros(len(names)), np.ones(len(names)))
        return _with_scales(problem, scales), [f"{reason}. Nothing is scaled; {_REMEDY}"]
    devices = sorted(stated)
    means, deviations = np.stack([stated[device] for device in devices], axis=1)
    mean = _trimmed_mean(means, f)
    squares = deviations**2 + (means - mean) ** 2
    deviation = np.sqrt(_trimmed_mean(squares, f))
    warnings = []
    if rare := names_where(names, (deviation == 0) & squares.any(axis=0)):
        warnings.append(
            f"{rare}: not scaled, since constant on all devices but at most {f}, which may be "
            f"Byzantine. A robust rule may keep its weight at 0; {_REMEDY}"
        )
    if test is not None and test.features.ndim == 2:
        is_constant = _open_scales(problem, test).deviations == 0
        if untested := names_where(names, is_constant & (deviation > 0)):
            warnings.append(
                f"{untested}: constant in test but not on the devices, so that the metrics of the "
                "run may not hold for their samples"
            )
    deviation[deviation == 0] = 1  # devices that were trimmed, or join later, may need the column
    is_far = np.sqrt(squares) > FAR * deviation
    if far := names_where(names, is_far.any(axis=0)):
        ids = names_where(tuple(map(str, devices)), is_far.any(axis=1))
        warnings.append(
            f"{far}: devices {ids} state values more than {FAR} deviations from the common mean: "
            f"must have the same unit on all devices; {_REMEDY}"
        )
    problem = _with_scales(problem, Scales(mean, deviation))
    if test is not None and (far := far_columns(described_encoding(problem), test.features)):
        warnings.append(f"{far}: values in test are far from the devices': must have the same unit")
    return problem, warnings


def with_test_scales(problem: T, test: Samples) -> tuple[T, list[str]]:
    """Set the scales of the open columns from the server's samples; returns warnings, too."""
    means, deviations = _open_scales(problem, test)
    constant = names_where(open_columns(problem), deviations == 0)
    warnings = [f"{constant}: not scaled, since constant in test; {_REMEDY}"] if constant else []
    return _with_scales(problem, Scales(means, np.where(deviations > 0, deviations, 1))), warnings


def scale_warnings(problem: SampleData, samples: Mapping[int, Samples]) -> list[str]:
    """Warn of features of arranged samples, by device id, that the problem's scales do not fit."""
    encoding = described_encoding(problem)
    if encoding.scales is None or len(encoding.shape) > 1:
        return []
    means, deviations = encoding.scales
    own = [Scales.of(each.features) for each in samples.values()]
    distances = np.max([np.hypot(each.deviations, each.means - means) for each in own], axis=0)
    is_far, names = distances > FAR * deviations, encoding.feature_names
    warnings = []
    if ignored := names_where(names, is_far & (deviations == 0)):
        warnings.append(f"{ignored}: ignored, since deviations has 0, but not constant in --data")
    if far := names_where(names, is_far & (deviations > 0)):
        warnings.append(
            f"{far}: values in --data are more than {FAR} deviations from the experiment's mean: "
            "must have the same unit on all devices"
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
    # Clipped, since the mean of equal numbers can differ from them.
    mean: Array = np.clip(kept.mean(axis=0), kept[0], kept[-1])
    return mean
