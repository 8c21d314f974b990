"""A problem that flips one bit of its gradients in the calls $FAULTY_CALLS, such as 30-35."""

import os
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from comlad.problems import Data, Objective


@dataclass(frozen=True)
class Center:
    def load(self, subsets: int, seed: int) -> Data:
        return Data({"points": np.random.default_rng(seed).normal(size=(subsets, 8))})

    def objective(self, data: Data) -> Distance:
        return Distance(data.train["points"].astype(np.float32))


class Distance(Objective):
    dimension = 8
    dtype = np.dtype(np.float32)

    def __init__(self, points: NDArray[Any]) -> None:
        self.points = points
        self.calls = 0

    def gradients(self, model: NDArray[Any], subsets: NDArray[np.intp]) -> NDArray[Any]:
        gradients: NDArray[Any] = model - self.points[subsets]
        self.calls += 1
        first, last = map(int, os.environ.get("FAULTY_CALLS", "0-0").split("-"))
        if first <= self.calls <= last:
            gradients.view(np.int32)[0, 0] ^= 1
        return gradients

    def loss(self, model: NDArray[Any]) -> float:
        return float(((model - self.points) ** 2).mean())
