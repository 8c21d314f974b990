"""The data, the network and FLTrust's root dataset for the backdoors*.toml studies."""

from dataclasses import dataclass, replace
from functools import cache
from typing import Any

import numpy as np

from comlad.problems import SoftmaxRegression, Torch
from comlad.problems.datasets import Data, SampleData, read_samples

_ROOT_SIZE = 100  # as in the FLTrust paper


@cache
def fashion() -> tuple[Any, ...]:
    """6,000 training and 1,000 test images of Fashion-MNIST, reduced to 14×14."""
    train = read_samples("fashion-mnist")
    assert train.test is not None
    test_images, test_labels = train.test
    return (
        _downsampled(train.features[:6000]),
        train.labels[:6000],
        _downsampled(test_images[:1000]),
        test_labels[:1000],
    )


def _downsampled(images: Any) -> Any:
    """Average blocks of 2×2 pixels."""
    blocks = images.reshape(-1, 14, 2, 14, 2)
    return blocks.mean(axis=(2, 4)).round().astype(np.uint8)


def cnn() -> Any:
    """Two convolutions and a linear layer, with 3,874 parameters and He initialization."""
    from torch import nn

    first = nn.Conv2d(1, 8, kernel_size=4, stride=2)
    second = nn.Conv2d(8, 16, kernel_size=3)
    head = nn.Linear(256, 10)
    for layer in (first, second, head):
        nn.init.kaiming_normal_(layer.weight)
    return nn.Sequential(first, nn.ReLU(), second, nn.ReLU(), nn.Flatten(), head)


@dataclass(frozen=True, kw_only=True)
class _WithRoot(SampleData):
    """With `root`, subset 0 is a random sample of the other subsets, whatever their split."""

    root: bool = False

    def load(self, subsets: int, seed: int) -> Data:
        if not self.root:
            return SampleData.load(self, subsets, seed)

        data = SampleData.load(self, subsets - 1, seed)
        train: Any = dict(data.train)
        chosen = np.random.default_rng(seed).choice(len(train["labels"]), _ROOT_SIZE, replace=False)
        for name in ("features", "labels"):
            train[name] = np.concatenate([train[name][chosen], train[name]])

        sizes = np.append(_ROOT_SIZE, train["sizes"])
        return replace(data, train=train | {"sizes": sizes, "scales": 1 / sizes})


@dataclass(frozen=True, kw_only=True)
class SoftmaxWithRootDataset(_WithRoot, SoftmaxRegression):
    """Softmax regression with an optional root dataset."""


@dataclass(frozen=True, kw_only=True)
class TorchWithRootDataset(_WithRoot, Torch):
    """A PyTorch model with an optional root dataset."""
