"""A float32 problem without data, so that only the model takes up memory."""

from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.random import Generator
from numpy.typing import NDArray

from comlad.problems import Data, Objective


@dataclass
class Float32Quadratic(Objective):
    """The problem f_k(x) = (k + 1)/2 · ‖x‖² from a random x_0, and its own objective.

    With `is_iid`, every f_k is f_0.
    """

    dimension: int = 1
    is_iid: bool = False
    dtype = np.dtype(np.float32)

    def load(self, subsets: int, seed: int) -> Data:
        return Data({"subsets": np.array([subsets])})

    def objective(self, data: Data) -> Objective:
        return self

    def initial(self, rng: Generator) -> NDArray[Any]:
        return rng.random(self.dimension, np.float32)

    def gradients(self, model: NDArray[Any], subsets: NDArray[np.intp]) -> NDArray[Any]:
        curvatures = np.ones_like(subsets) if self.is_iid else subsets + 1
        return np.outer(curvatures.astype(np.float32), model)

    def loss(self, model: NDArray[Any]) -> float:
        return float(model @ model) / 2
