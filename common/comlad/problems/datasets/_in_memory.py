"""Encode samples that are in memory as the contents of a data file."""

from io import BytesIO
from typing import Any

import numpy as np

from comlad.problems.datasets._array_files import COLUMN_NAMES
from comlad.problems.datasets._samples import data_error
from comlad.problems.datasets._sources import ARRAY_FORMS, samples_from_arrays


def encode_samples(source: str, value: Any) -> tuple[bytes, str]:
    """Return the contents and the suffix of a file with these samples.

    Args:
        source: The name of the samples, for error messages.
        value: A DataFrame with a label column, or anything that a data function may return.

    Raises:
        ConfigError: The value has a different form, or its arrays are invalid.
    """
    if hasattr(value, "to_csv") and hasattr(value, "columns"):
        return value.to_csv(index=False).encode(), ".csv"

    file = BytesIO()
    np.savez(file, **_named_arrays(source, value))
    return file.getvalue(), ".npz"


def _named_arrays(source: str, value: Any) -> dict[str, Any]:
    samples = samples_from_arrays(source, value)
    if samples is None:
        problem = f"this {type(value).__name__} cannot be used as samples"
        fix = f"pass a pandas DataFrame with a label column, or arrays as {ARRAY_FORMS}"
        raise data_error(source, f"{problem}; {fix}", "wrong-type")

    arrays = {"features": samples.features, "labels": samples.labels}
    if samples.test is not None:
        arrays["test_features"], arrays["test_labels"] = samples.test
    if samples.columns is not None:
        arrays[COLUMN_NAMES] = np.array(samples.columns)
    # Equal values must give equal files, whatever their layout in memory.
    return {name: np.ascontiguousarray(array) for name, array in arrays.items()}
