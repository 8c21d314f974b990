"""The datasets and models of the stragglers*.toml studies."""

from dataclasses import dataclass, replace
from functools import cache
from typing import Any

import numpy as np

from comlad.datasets import Data, SampleData, Samples, dirichlet_split, read_samples
from comlad.problems import SoftmaxRegression, Torch


def digits() -> tuple[Any, ...]:
    """The digits with centered pixels between −2 and 2."""
    samples = read_samples("digits")
    return 2 * (samples.features - samples.features.mean(axis=0)), samples.labels


@cache
def fashion() -> tuple[Any, ...]:
    """6,000 training and 2,000 test images of Fashion-MNIST, centered and reduced to 14×14."""
    samples = read_samples("fashion-mnist")
    assert samples.test is not None
    train, test = (
        images.reshape(-1, 14, 2, 14, 2).mean(axis=(2, 4), dtype=np.float32) / 255
        for images in (samples.features[:6000], samples.test[0][:2000])
    )
    mean = train.mean(axis=0)
    return train - mean, samples.labels[:6000], test - mean, samples.test[1][:2000]


def mlp() -> Any:
    """A perceptron with 32 hidden units and 6,634 parameters."""
    from torch import nn

    return nn.Sequential(nn.Flatten(), nn.Linear(196, 32), nn.ReLU(), nn.Linear(32, 10))


@dataclass(frozen=True, kw_only=True)
class _OwnClasses(SampleData):
    """The first `slow` devices are the only owners of three random classes, or of one if slow = 1.

    Within each group of devices, the split is Dirichlet. With slow = 0, `split` applies instead.
    """

    slow: int = 0

    def split_into(self, subsets: int, seed: int, samples: Samples) -> Data:
        if not (slow := self.slow):
            return SampleData.split_into(self, subsets, seed, samples)
        rng = np.random.default_rng(seed)
        labels = samples.labels
        is_own = np.isin(labels, rng.permutation(10)[: min(slow, 3)])
        owners = np.empty_like(labels)
        owners[is_own] = dirichlet_split(labels[is_own], slow, self.alpha, rng)
        owners[~is_own] = slow + dirichlet_split(labels[~is_own], subsets - slow, self.alpha, rng)
        return SampleData(split="owner").split_into(subsets, seed, replace(samples, owners=owners))


@dataclass(frozen=True, kw_only=True)
class SoftmaxWithSlowClasses(_OwnClasses, SoftmaxRegression):
    """Softmax regression in which the slow devices may own classes."""


@dataclass(frozen=True, kw_only=True)
class TorchWithSlowClasses(_OwnClasses, Torch):
    """A PyTorch model in which the slow devices may own classes."""
