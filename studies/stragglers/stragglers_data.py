"""The datasets and models of the stragglers*.toml studies."""

from dataclasses import dataclass, replace
from functools import cache
from typing import Any

import numpy as np

from comlad.problems import SoftmaxRegression, Torch
from comlad.problems.datasets import Data, SampleData, Samples, dirichlet_split, read_samples


def digits() -> tuple[Any, ...]:
    """The digits with centered pixels between −2 and 2."""
    samples = read_samples("digits")
    return 2 * (samples.features - samples.features.mean(axis=0)), samples.labels


@cache
def fashion() -> tuple[Any, ...]:
    """6,000 training and 2,000 test images of Fashion-MNIST, centered and reduced to 14×14."""
    samples = read_samples("fashion-mnist")
    assert samples.test is not None
    test_images, test_labels = samples.test

    train = _downsampled(samples.features[:6000])
    test = _downsampled(test_images[:2000])
    mean = train.mean(axis=0)
    return train - mean, samples.labels[:6000], test - mean, test_labels[:2000]


def _downsampled(images: Any) -> Any:
    """Average blocks of 2×2 pixels, and scale them to [0, 1]."""
    blocks = images.reshape(-1, 14, 2, 14, 2)
    return blocks.mean(axis=(2, 4), dtype=np.float32) / 255


def mlp() -> Any:
    """A perceptron with 32 hidden units and 6,634 parameters."""
    from torch import nn

    return nn.Sequential(nn.Flatten(), nn.Linear(196, 32), nn.ReLU(), nn.Linear(32, 10))


@dataclass(frozen=True, kw_only=True)
class _WithSlowClasses(SampleData):
    """The first `slow` devices are the only owners of three random classes, or of one if slow = 1.

    Within each group of devices, the split is Dirichlet. With slow = 0, `split` applies instead.
    """

    slow: int = 0

    def split_into(self, subsets: int, seed: int, samples: Samples) -> Data:
        slow = self.slow
        if slow == 0:
            return SampleData.split_into(self, subsets, seed, samples)

        rng = np.random.default_rng(seed)
        labels = samples.labels
        slow_classes = rng.permutation(10)[: min(slow, 3)]
        is_slow = np.isin(labels, slow_classes)

        owners = np.empty_like(labels)
        owners[is_slow] = dirichlet_split(labels[is_slow], slow, self.alpha, rng)
        owners[~is_slow] = slow + dirichlet_split(labels[~is_slow], subsets - slow, self.alpha, rng)
        return SampleData(split="owner").split_into(subsets, seed, replace(samples, owners=owners))


@dataclass(frozen=True, kw_only=True)
class SoftmaxWithSlowClasses(_WithSlowClasses, SoftmaxRegression):
    """Softmax regression in which the slow devices may own classes."""


@dataclass(frozen=True, kw_only=True)
class TorchWithSlowClasses(_WithSlowClasses, Torch):
    """A PyTorch model in which the slow devices may own classes."""
