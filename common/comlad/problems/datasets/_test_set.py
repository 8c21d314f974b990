"""Attach a test set from a separate source to the server's training samples."""

from dataclasses import replace

import numpy as np

from comlad.errors import Notice
from comlad.problems.datasets._encoding import Encoding
from comlad.problems.datasets._samples import Samples, check_data

# Each lookup reads all training samples, so only this many test samples are looked up.
_MAX_LOOKUPS = 50


def with_test_set(samples: Samples, test: Samples, *, source: str, label: str) -> Samples:
    """Give both sets the same features in the same order, and return them as one value.

    Named columns are matched by name. A LIBSVM file does not state its number of features, so it is
    padded with zeros to the width of the other set. The labels are left as they were read.

    Args:
        samples: The training samples. Any test set of their own is replaced.
        test: The test samples.
        source: The name of the test set's source, for error messages.
        label: The name of the label column in tables.

    Raises:
        ConfigError: The test samples do not fit the training samples.
    """
    if test.features.ndim == 2:
        samples = samples.padded(source, width=test.features.shape[1])
    layout = Encoding(label=label, shape=samples.features.shape[1:], columns=samples.columns)
    features = layout.arranged_features(source, test)

    # Only uint8 pixels are divided by 255, so mixing them with floats would mix two scales.
    has_same_scale = (features.dtype == np.uint8) == (samples.features.dtype == np.uint8)
    problem = f"the samples are {features.dtype}, but those of data are {samples.features.dtype}"
    check_data(has_same_scale, source, f"{problem}; save both with the same type", "mismatch")

    test_shape = test.labels.shape[1:]
    train_shape = samples.labels.shape[1:]
    problem = f"each label has shape {test_shape}, but those of data have shape {train_shape}"
    check_data(test_shape == train_shape, source, problem, "mismatch")
    return replace(samples, test=(features, test.labels), unused=(*samples.unused, *test.unused))


def leakage_warnings(samples: Samples) -> list[Notice]:
    """Warn if the test set of `with_test_set` appears to be part of the training samples.

    Partial overlap is not reported, because tables with few distinct values, such as a9a, repeat
    many samples by chance.
    """
    train = samples.features.reshape(len(samples.features), -1)
    test = samples.test_set().features
    count = min(len(test), _MAX_LOOKUPS)
    for position in np.linspace(0, len(test) - 1, count, dtype=np.intp):
        is_equal = (train == test[position].ravel()).all(axis=1)
        if not is_equal.any():
            return []

    return [leakage_warning(f"all {count} test samples that were checked are also in problem.data")]


def leakage_warning(overlap: str) -> Notice:
    """Build the warning about test samples that influence the model; `overlap` states the fact.

    Warns:
        test-set-in-training-data: Many test samples are also training or validation samples, which
            inflates the test metrics.
            Fix: Remove them from one of the two sets.
    """
    text = f"{overlap}, which inflates the test metrics; remove them from one of the two sets"
    return Notice("test-set-in-training-data", text)
