"""The built-in modules and losses of `kind = "torch"`."""

from collections.abc import Callable, Sequence
from math import isqrt, prod
from typing import Any

import torch.nn.functional as F
from torch import nn

from comlad.problems._pytorch.settings import setting_error


def mlp(shape: Sequence[int], outputs: int) -> Any:
    """A perceptron with one hidden layer of 100 units, for samples of this shape."""
    inputs = prod(shape)
    return nn.Sequential(nn.Flatten(), nn.Linear(inputs, 100), nn.ReLU(), nn.Linear(100, outputs))


def cnn(shape: Sequence[int], outputs: int) -> Any:
    """Two 5×5 convolutions with pooling, followed by two linear layers.

    This is the cnn_mnist of ByzFL (https://github.com/LPD-EPFL/byzfl). It has 431,080 parameters
    for ten classes of 28×28 grayscale images. If a side of the images is shorter than 16 pixels,
    both convolutions use padding.

    Args:
        shape: The shape of a sample, (channels, height, width). A flat sample whose length is a
            square number is reshaped to a square grayscale image.
        outputs: The number of outputs per sample.

    Raises:
        ConfigError: The samples are not images of at least 4×4 pixels.
    """
    layers = []
    if len(shape) == 1 and isqrt(shape[0]) ** 2 == shape[0]:
        side = isqrt(shape[0])
        shape = (1, side, side)
        layers.append(nn.Unflatten(1, shape))
    if len(shape) != 3 or min(shape[1:]) < 4:
        problem = f"requires images of at least 4×4 pixels, but samples have shape {tuple(shape)}"
        problem += '; use "mlp" for tabular data'
        raise setting_error(key="model", value="cnn", problem=problem, code="mismatch")

    channels, height, width = shape
    padding = 0 if min(height, width) >= 16 else 2
    for _ in range(2):  # a 5×5 convolution removes 4 pixels, and pooling halves the rest
        height = (height + 2 * padding - 4) // 2
        width = (width + 2 * padding - 4) // 2
    return nn.Sequential(
        *layers,
        nn.Conv2d(channels, 20, kernel_size=5, padding=padding),
        nn.ReLU(),
        nn.MaxPool2d(2),
        nn.Conv2d(20, 50, kernel_size=5, padding=padding),
        nn.ReLU(),
        nn.MaxPool2d(2),
        nn.Flatten(),
        nn.Linear(50 * height * width, 500),
        nn.ReLU(),
        nn.Linear(500, outputs),
    )


def mse(outputs: Any, targets: Any) -> Any:
    """The mean squared error, which accepts outputs of shape (b, 1) for targets of shape (b,)."""
    return F.mse_loss(outputs.reshape(targets.shape), targets)


def weighted_cross_entropy(weights: Any, outputs: Any, targets: Any) -> Any:
    """The mean cross-entropy, in which each sample's loss is multiplied by its class's weight.

    Args:
        weights: The weight of each class, shape (classes,).
        outputs: The logits, shape (b, classes).
        targets: The class indices, shape (b,).
    """
    # PyTorch's `weight=` option divides by the sum of the batch's weights, so the weights would
    # have no effect in a batch that contains only one class.
    losses = F.cross_entropy(outputs, targets, reduction="none")
    class_weights = weights.to(device=losses.device, dtype=losses.dtype)
    sample_weights = class_weights[targets]
    return (losses * sample_weights).mean()


# Each function in `MODULES` takes the shape of a sample and the number of outputs.
MODULES: dict[str, Callable[[Sequence[int], int], Any]] = {"cnn": cnn, "mlp": mlp}
LOSSES: dict[str, Callable[..., Any]] = {"cross-entropy": F.cross_entropy, "mse": mse}
