"""Features as float64 rows. uint8 features, such as pixels, are converted only when accessed."""

from typing import Any, Protocol

import numpy as np
from numpy.typing import NDArray

from comlad.problems._protocol import Floats

# The number of rows to convert at once, which avoids a float64 copy of the whole matrix.
_ROWS = 4096


class Features(Protocol):
    """The operations that objectives need from a float64 matrix."""

    @property
    def shape(self) -> tuple[int, ...]: ...

    def __getitem__(self, rows: Any, /) -> Floats: ...

    def __matmul__(self, other: Floats, /) -> Floats: ...


def float_features(features: NDArray[np.generic], bias: bool = False) -> Features:
    """View an (m, P) matrix as float64, with uint8 divided by 255; `bias` adds a column of 1s."""
    if features.dtype == np.uint8:
        return _ByteFeatures(features, bias)
    if bias:
        return np.hstack([features.astype(np.float64), np.ones((len(features), 1))])
    return np.ascontiguousarray(features, np.float64)


class _ByteFeatures:
    def __init__(self, features: NDArray[Any], bias: bool) -> None:
        self._features = features
        self._bias = int(bias)
        self.shape = (len(features), features.shape[1] + self._bias)

    def __getitem__(self, rows: Any) -> Floats:
        chosen = self._features[rows]
        result = np.ones((len(chosen), self.shape[1]))
        np.divide(chosen, 255, out=result[:, : chosen.shape[1]])
        return result

    def __matmul__(self, other: Floats) -> Floats:
        starts = range(0, len(self._features), _ROWS)
        return np.concatenate([self[start : start + _ROWS] @ other for start in starts])
