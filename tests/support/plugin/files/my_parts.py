"""A part of every family, in a file beside an experiment."""

from dataclasses import dataclass
from typing import Any, ClassVar

import numpy as np
from my_scale import SCALE
from numpy.typing import NDArray

from comlad.algorithms.aggregation import Context, NearestNeighborMixing
from comlad.algorithms.aggregation._coordinate_wise import Median
from comlad.algorithms.attacks import View
from comlad.algorithms.coding import Cyclic
from comlad.algorithms.compression import TopK
from comlad.algorithms.estimators import Plain
from comlad.algorithms.optimizers import Sgd
from comlad.plugins.files import loaded_function
from comlad.problems import Arrays, Data, LinearRegression


@dataclass(frozen=True)
class Mirror:
    """Minus the honest vector, scaled."""

    factor: float = SCALE

    def __call__(self, view: View) -> NDArray[np.float64]:
        return -self.factor * view.honest


@dataclass(frozen=True)
class MyProblem(LinearRegression):
    """Linear regression with functions for the data, which devices do not need, and its scale."""

    SERVER_ONLY: ClassVar[tuple[str, ...]] = ("data",)

    data: str = ""
    scale: str = ""

    def load(self, subsets: int, seed: int) -> Data:
        train: Arrays = loaded_function(self.data)(subsets, self.dimension)
        return Data(train)

    def objective(self, data: Data) -> Any:
        scale: float = loaded_function(self.scale)()
        return super().objective(Data({name: scale * a for name, a in data.train.items()}))


class MyCoding(Cyclic):
    """The cyclic code."""


class MyEstimator(Plain):
    """Coded gradients as they are."""


class MySparsifier(TopK):
    """The largest coordinates."""


class MyMixing(NearestNeighborMixing):
    """Mixing before the rule."""


@dataclass(frozen=True)
class MyMedian(Median):
    """The median, scaled."""

    scale: float = 1.0

    def __call__(self, vectors: NDArray[np.floating], context: Context) -> NDArray[np.float64]:
        return self.scale * super().__call__(vectors, context)


class MyStep(Sgd):
    """Gradient descent."""
