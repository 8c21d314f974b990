"""The data and the models of `benchmarks.defaults`. All are tiny, so that a run takes seconds."""

from typing import Any

import numpy as np
from sklearn.datasets import load_digits

_VALIDATION_SAMPLES = 200
_FEATURES = 100
_NOISE = 0.1


def regression_data() -> tuple[Any, Any]:
    features, targets = _regression()
    return features[_VALIDATION_SAMPLES:], targets[_VALIDATION_SAMPLES:]


def regression_validation() -> tuple[Any, Any]:
    features, targets = _regression()
    return features[:_VALIDATION_SAMPLES], targets[:_VALIDATION_SAMPLES]


def digits_data() -> tuple[Any, Any]:
    images, labels = _digits()
    return images[_VALIDATION_SAMPLES:], labels[_VALIDATION_SAMPLES:]


def digits_validation() -> tuple[Any, Any]:
    images, labels = _digits()
    return images[:_VALIDATION_SAMPLES], labels[:_VALIDATION_SAMPLES]


def mlp() -> Any:
    from torch import nn  # the regression does not need PyTorch

    return nn.Sequential(nn.Flatten(), nn.Linear(64, 32), nn.ReLU(), nn.Linear(32, 10))


def cnn() -> Any:
    from torch import nn

    convolution = nn.Conv2d(1, 8, kernel_size=3, stride=2, padding=1)
    classifier = nn.Linear(8 * 4 * 4, 10)
    return nn.Sequential(convolution, nn.BatchNorm2d(8), nn.ReLU(), nn.Flatten(), classifier)


def _regression() -> tuple[Any, Any]:
    """A well-conditioned problem, on which local training can reach the optimum in one round."""
    rng = np.random.default_rng(0)
    truth = rng.normal(size=_FEATURES) / np.sqrt(_FEATURES)
    features = rng.normal(size=(5000 + _VALIDATION_SAMPLES, _FEATURES))
    return features, features @ truth + _NOISE * rng.normal(size=len(features))


def _digits() -> tuple[Any, Any]:
    digits = load_digits()
    return digits.images.astype("float32") / 16, digits.target
