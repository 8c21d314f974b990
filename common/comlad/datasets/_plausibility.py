"""Warnings of samples that can be read, but are probably not what was meant."""

from collections import defaultdict

import numpy as np

from comlad.datasets._encoding import ASKS_FOR_REGRESSION, Encoding
from comlad.datasets._samples import Array, Samples, listed

# Values are usually within a few deviations of the mean, and the mean of many is much nearer.
FAR, _FAR_ON_AVERAGE = 20, 4
# In fewer rows any pattern may be chance.
_MIN_ROWS = 20
# The largest deviation, in ranges of the middle 80 % of a column; a normal distribution has 0.39.
_MAX_SPREAD = 3
# More different whole numbers as the labels of a table are rarely classes.
_MANY_CLASSES = 20


def column_warnings(encoding: Encoding, samples: Samples) -> list[str]:
    """Warn of row numbers and extreme values in a table, arranged and in the order of its rows."""
    names, values = encoding.columns, samples.features
    if names is None or len(values) < _MIN_ROWS:
        return []
    warnings, steps = [], np.diff(values, axis=0)
    is_sorted = np.asarray((steps > 0).all(axis=0) | (steps < 0).all(axis=0))
    is_sorted[is_sorted] = (values[:, is_sorted] % 1 == 0).all(axis=0)
    if ids := names_where(names, is_sorted):
        warnings.append(
            f"{ids}: different whole numbers in the order of the rows: must be removed if it is an "
            "id, which can tell the label in this table but not in new rows"
        )
    if encoding.classes is None:
        names, values = (*names, encoding.label), np.column_stack([values, samples.labels])
    low, high = np.quantile(values, [0.1, 0.9], axis=0, method="nearest")
    is_spread = (high > low) & (values.std(axis=0) > _MAX_SPREAD * (high - low))
    if spread := names_where(names, is_spread):
        warnings.append(
            f"{spread}: a few extreme values hide the differences between all others: must be "
            "replaced if they stand for missing values, as -999 does; else try the logarithm"
        )
    return warnings


def far_columns(encoding: Encoding, features: Array) -> str:
    """List the columns of arranged, unscaled rows that the scales do not fit; empty if all do."""
    if encoding.scales is None or features.ndim != 2:
        return ""
    # The 1 of a rare category is many deviations from the mean.
    scaled = np.where(features == 1, 0, encoding.scales.standardized(features))
    is_far = np.abs(scaled).max(axis=0) > FAR
    if len(features) >= _MIN_ROWS:
        is_far |= np.abs(scaled.mean(axis=0)) > _FAR_ON_AVERAGE
    return names_where(encoding.feature_names, is_far)


def are_many_numbers(classes: tuple[str, ...]) -> bool:
    """Check whether the labels of classes look like the targets of a regression."""
    return len(classes) > _MANY_CLASSES and all(name.lstrip("-").isdecimal() for name in classes)


def class_warnings(encoding: Encoding) -> tuple[str, ...]:
    """Warn of labels that were taken for different classes, but may not be meant so."""
    classes = encoding.classes or ()
    spellings = defaultdict(list)
    for name in classes:
        spellings[" ".join(name.casefold().split())].append(repr(name))
    warnings = [
        f"the labels {listed(names)} are {len(names)} classes: must be spelt alike if they are one"
        for names in spellings.values()
        if len(names) > 1
    ]
    if len(encoding.shape) == 1 and are_many_numbers(classes):
        warnings.append(
            f"the labels are {len(classes)} whole numbers from {classes[0]} to {classes[-1]}, each "
            f"taken for a class: {ASKS_FOR_REGRESSION}. If not, give the key classes"
        )
    return tuple(warnings)


def names_where(names: tuple[str, ...], applies: Array) -> str:
    """List the names at which an array of truth values is true."""
    return listed([names[i] for i in np.flatnonzero(applies)])
