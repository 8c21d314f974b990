"""Functions that parameters of an experiment name."""

import numpy as np
from numpy.typing import NDArray


def ones(subsets: int, dimension: int) -> dict[str, NDArray[np.float64]]:
    return {"features": np.eye(subsets, dimension), "targets": np.ones(subsets)}


def half() -> float:
    return 0.5
