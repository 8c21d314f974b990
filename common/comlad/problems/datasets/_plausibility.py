"""Warnings about data that is valid but probably not what the user intended."""

from collections import defaultdict

import numpy as np

from comlad.errors import Notice, join_names
from comlad.problems.datasets._encoding import REGRESSION_HINT, Encoding
from comlad.problems.datasets._samples import Array, Samples, names_where

# A single value is suspicious at this distance from the mean, in standard deviations.
FAR = 20
# The mean of a column's values is suspicious at this distance, in standard deviations.
_MAX_MEAN_DEVIATIONS = 4
# With fewer rows, any pattern could be a coincidence.
_MIN_ROWS = 20
# A column has outliers if its standard deviation exceeds this multiple of the distance between its
# 10th and 90th percentiles. For a normal distribution, that ratio is 0.39.
_MAX_SPREAD_RATIO = 3
# Integer labels with more distinct values than this are rarely classes.
_MANY_CLASSES = 20


def column_warnings(encoding: Encoding, samples: Samples) -> list[Notice]:
    """Warn about table columns that look like row ids, or that have extreme outliers.

    The samples must be arranged and still in file order, because ids are detected by their order.

    Warns:
        id-column: A column of sorted, distinct integers looks like a row ID, which can leak the
            label.
            Fix: Delete the column, or leave it out of `problem.columns`.
        column-outliers: A few extreme values dominate the scale of a column.
            Fix: Replace them if they mark missing values, such as -999. Otherwise, try the column's
            logarithm.
    """
    names = encoding.columns
    values = samples.features
    if names is None or len(values) < _MIN_ROWS:
        return []

    warnings = []
    steps = np.diff(values, axis=0)
    is_sorted = np.asarray((steps > 0).all(axis=0) | (steps < 0).all(axis=0))
    is_id = np.zeros_like(is_sorted)
    is_id[is_sorted] = (values[:, is_sorted] % 1 == 0).all(axis=0)
    if ids := names_where(names, is_id):
        warnings.append(
            Notice(
                "id-column",
                f"{ids}: the values are sorted, distinct integers; remove id columns, because "
                "they can leak the label",
            )
        )

    is_regression = encoding.classes is None and not encoding.raw_labels
    if is_regression:
        names = (*names, encoding.label)
        values = np.column_stack([values, samples.labels])
    low, high = np.quantile(values, [0.1, 0.9], axis=0, method="nearest")
    has_outliers = (high > low) & (values.std(axis=0) > _MAX_SPREAD_RATIO * (high - low))
    if outlier_columns := names_where(names, has_outliers):
        warnings.append(
            Notice(
                "column-outliers",
                f"{outlier_columns}: a few outliers dominate the scale; replace them if they mark "
                "missing values (such as -999), otherwise try the logarithm",
            )
        )
    return warnings


def far_columns(encoding: Encoding, features: Array) -> str:
    """Name the columns whose values are far from the means of the encoding.

    `features` has arranged but unscaled rows. The result is "" if no column is far.
    """
    if encoding.scales is None or features.ndim != 2:
        return ""
    # Ignore values of exactly 1. In a one-hot column of a rare category, a 1 is legitimately many
    # standard deviations from the mean.
    scaled = np.where(features == 1, 0, encoding.scales.standardized(features))
    is_far = np.abs(scaled).max(axis=0) > FAR
    if len(features) >= _MIN_ROWS:
        is_far |= np.abs(scaled.mean(axis=0)) > _MAX_MEAN_DEVIATIONS
    return names_where(encoding.feature_names, is_far)


def regression_hint(classes: tuple[str, ...]) -> str:
    """Return advice to use a regression if there are many integer classes, and otherwise ""."""
    are_integers = all(name.lstrip("-").isdecimal() for name in classes)
    return REGRESSION_HINT if are_integers and len(classes) > _MANY_CLASSES else ""


def class_warnings(encoding: Encoding) -> tuple[Notice, ...]:
    """Warn about labels that were probably not meant to be separate classes.

    Warns:
        similar-labels: Labels that differ only in case or spacing are separate classes.
            Fix: Use one spelling for each class in the data.
        many-integer-classes: Each of many integer labels is treated as a class, although they may
            be quantities.
            Fix: For a regression, set `problem.kind = "ridge-regression"`, or
            `problem.loss = "mse"` with PyTorch. Otherwise, confirm the classes with
            `problem.classes`.
    """
    classes = encoding.classes or ()
    spellings = defaultdict(list)
    for name in classes:
        canonical = " ".join(name.casefold().split())
        spellings[canonical].append(repr(name))

    warnings = []
    for names in spellings.values():
        if len(names) > 1:
            warnings.append(
                Notice(
                    "similar-labels",
                    f"the labels {join_names(names)} differ only in case or spacing, but are "
                    "separate classes; use one spelling for each class in the data",
                )
            )

    hint = regression_hint(classes)
    if hint and len(encoding.shape) == 1:
        warnings.append(
            Notice(
                "many-integer-classes",
                f"each of the {len(classes)} integer labels from {classes[0]} to {classes[-1]} is "
                f"treated as a class; {hint}; otherwise set classes to confirm",
            )
        )
    return tuple(warnings)
