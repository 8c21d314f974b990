"""The Fashion-MNIST network and data of Xiang et al., SIGMOD 2023 (arXiv 2304.09762)."""

from functools import cache
from typing import Any

import numpy as np
from numpy.typing import NDArray

from comlad.problems.datasets import read_samples

# The mean and standard deviation of all training pixels, scaled to [0, 1].
_MEAN = 0.286
_DEVIATION = 0.353


def perceptron() -> Any:
    """784 inputs, 32 hidden units and 10 classes: 25,450 parameters."""
    from torch import nn

    return nn.Sequential(nn.Flatten(), nn.Linear(784, 32), nn.ReLU(), nn.Linear(32, 10))


@cache
def images() -> tuple[NDArray[Any], ...]:
    """The standardized images and the labels of the training set and the test set."""
    train = read_samples("fashion-mnist")
    test = train.test_set()
    # A lookup table for the 256 pixel values avoids float64 copies of the images.
    standardized = ((np.arange(256) / 255 - _MEAN) / _DEVIATION).astype(np.float32)
    return standardized[train.features], train.labels, standardized[test.features], test.labels
