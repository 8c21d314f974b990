"""Read numpy's .npz archives."""

from collections.abc import Sequence
from pathlib import Path
from typing import Any
from zipfile import is_zipfile

import numpy as np

from comlad.datasets._samples import Samples, check_data, data_error

_NAMES = ("features", "labels", "owners", "test_features", "test_labels")
_WITHOUT_OBJECTS = (
    "save text with .to_numpy(str), a DataFrame with .to_numpy(float), and a sparse matrix with "
    ".toarray()"
)


def read_npz(source: str, *, needs_labels: bool = True) -> Samples:
    """Read the arrays `features` and `labels` and, if present, `owners` and a test set."""
    names, arrays = read_arrays(source, _NAMES)
    for name in ("features", "labels") if needs_labels else ("features",):
        problem = f"the array {name} is missing; found {', '.join(names) or 'no arrays'}"
        check_data(name in arrays, source, problem, "missing")
    features, labels, owners, *test = map(arrays.get, _NAMES)
    if labels is None:
        return Samples.unlabelled(source, arrays["features"])
    has_test = test[0] is not None
    problem = "test_features and test_labels must be given together"
    check_data(has_test == (test[1] is not None), source, problem, "missing")
    return Samples.checked(source, features, labels, owners=owners, test=test if has_test else None)


def read_arrays(source: str, wanted: Sequence[str]) -> tuple[list[str], dict[str, Any]]:
    """Return the names of all arrays in an .npz file, and the wanted arrays that it contains."""
    check_data(Path(source).exists(), source, "the file does not exist", "unreadable")
    # For any other file type, numpy only reports that it would have to load a pickle.
    check_data(is_zipfile(source), source, "the file is not an .npz archive", "unreadable")
    name = "the file"
    try:
        with open(source, "rb") as opened, np.load(opened, allow_pickle=False) as file:
            arrays = {}
            for name in filter(file.files.__contains__, wanted):
                arrays[name] = file[name]
            return list(file.files), arrays
    except Exception as error:  # zipfile, zlib and numpy raise many types
        hint = f"; {_WITHOUT_OBJECTS}" if "pickle" in str(error) else ""
        raise data_error(source, f"{name} cannot be read ({error}){hint}", "unreadable") from error
