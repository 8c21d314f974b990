"""Convert the usual layouts of labels to one label per sample."""

from collections.abc import Sequence

import numpy as np

from comlad.errors import join_names
from comlad.problems.datasets._encoding import normalized_label
from comlad.problems.datasets._samples import Array, check_data


def flat_labels(
    source: str, labels: Array, *, is_regression: bool, classes: Sequence[str] | None
) -> Array:
    """Convert a vector (m,), a column (m, 1) or one-hot rows (m, K) to labels of shape (m,).

    Args:
        source: The name of the data source, for error messages.
        labels: The labels as they were read.
        is_regression: Whether the labels are continuous targets, which are never one-hot.
        classes: The known class names, if any. The classes of one-hot rows are 0 … K−1.

    Raises:
        ConfigError: A sample has several labels, or one-hot rows do not fit `classes`.
    """
    if labels.size == len(labels):
        return labels.reshape(-1)

    problem = f"labels has shape {labels.shape}; expected one label or one-hot class per sample"
    fix = 'for several, use kind = "torch" with a custom loss, or comlad.join'
    check_data(not is_regression and _is_one_hot(labels), source, f"{problem}; {fix}", "mismatch")

    column_count = labels.shape[1]
    names = [normalized_label(name) for name in classes or ()]
    are_column_numbers = set(names) <= {str(column) for column in range(column_count)}
    problem = (
        f"the labels are one-hot, which means the classes 0 to {column_count - 1}, but the classes "
        f"are {join_names(names)}; save the labels as np.array(CLASSES)[labels.argmax(axis=1)]"
    )
    check_data(are_column_numbers, source, problem, "mismatch")
    return np.asarray(labels.argmax(axis=1))


def _is_one_hot(labels: Array) -> bool:
    if labels.ndim != 2 or labels.dtype.kind == "U":
        return False
    has_one_entry = np.count_nonzero(labels, axis=1) == 1
    return bool(has_one_entry.all() and (labels.sum(axis=1) == 1).all())
