"""The problem of `benchmarks.audit_time`: a quadratic whose gradients sleep."""

import time
from dataclasses import dataclass
from typing import Any

import numpy as np

from comlad.problems import Data, Objective

_GRADIENT_S = 0.5


@dataclass(frozen=True)
class SlowProblem:
    def load(self, subsets: int, seed: int) -> Data:
        return Data({"subsets": np.arange(subsets)})

    def objective(self, data: Data) -> Objective:
        return _SlowQuadratic()


class _SlowQuadratic(Objective):
    dimension = 10

    def gradients(self, model: Any, subsets: Any) -> Any:
        time.sleep(_GRADIENT_S * len(subsets))
        return model - 9 - 0.1 * subsets[:, None]

    def loss(self, model: Any) -> float:
        return float(np.sum((model - 9) ** 2))
