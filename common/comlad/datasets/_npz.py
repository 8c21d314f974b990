"""Reader for .npz archives of numpy."""

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
from numpy.lib.npyio import NpzFile

from comlad.config import invalid, require
from comlad.datasets._samples import Samples

_NAMES = ("features", "labels", "owners", "test_features", "test_labels")


def read_npz(data: str, *, needs_labels: bool = True) -> Samples:
    """Read the arrays `features` and `labels` and, if present, `owners` and a test set.

    Raises:
        ConfigError: The file cannot be read or lacks an array; names the key `data`.
    """
    names, arrays = read_arrays(data, _NAMES)
    required = ("features", "labels") if needs_labels else ("features",)
    if missing := [name for name in required if name not in arrays]:
        requirement = (
            f"has {', '.join(names) or 'no array'}: must also have {' and '.join(missing)}"
        )
        raise invalid("data", data, requirement)
    if "labels" not in arrays:
        return Samples.unlabelled(data, arrays["features"])
    test = arrays.get("test_features"), arrays.get("test_labels")
    requirement = "must have test_features and test_labels, or neither"
    require((test[0] is None) == (test[1] is None), "data", data, requirement)
    return Samples.checked(
        data,
        arrays["features"],
        arrays["labels"],
        owners=arrays.get("owners"),
        test=None if test[0] is None else test,
    )


def read_arrays(data: str, wanted: Sequence[str]) -> tuple[list[str], dict[str, Any]]:
    """The names of all arrays of a file, and those of the wanted arrays that it has."""
    require(Path(data).exists(), "data", data, "does not exist")
    # Of other files numpy says only that it would have to load a pickle.
    from zipfile import is_zipfile  # 0.3 MB that most device processes do not need

    require(is_zipfile(data), "data", data, "must be an .npz file of numpy")
    try:
        with open(data, "rb") as opened, np.load(opened, allow_pickle=False) as file:
            names = list(file.files)
            arrays = {name: _array(file, name) for name in wanted if name in names}
    except Exception as error:  # zipfile, zlib and numpy raise many types
        raise invalid("data", data, f"must be an .npz file of numpy ({error})") from error
    return names, arrays


def _array(file: NpzFile, name: str) -> Any:
    try:
        return file[name]
    except ValueError as error:
        if "pickle" not in str(error):
            raise
        raise ValueError(
            f"{name} has Python objects: save texts as .to_numpy(str), a DataFrame as "
            ".to_numpy(float), a sparse matrix as .toarray()"
        ) from error
