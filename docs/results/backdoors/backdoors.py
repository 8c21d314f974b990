"""The data, the network and FLTrust's root dataset for the backdoors*.toml studies."""

from dataclasses import dataclass, replace
from functools import cache
from typing import Any

import numpy as np

from comlad.datasets import Data, SampleData, read_samples
from comlad.problems import SoftmaxRegression, Torch

_ROOT_SIZE = 100  # as in the FLTrust paper


@cache
def fashion() -> tuple[Any, ...]:
    """6,000 training and 1,000 test images of Fashion-MNIST, reduced to 14×14."""
    samples = read_samples("fashion-mnist")
    assert samples.test is not None
    train, test = (
        images.reshape(-1, 14, 2, 14, 2).mean(axis=(2, 4)).round().astype(np.uint8)
        for images in (samples.features[:6000], samples.test[0][:1000])
    )
    return train, samples.labels[:6000], test, samples.test[1][:1000]


def cnn() -> Any:
    """Two convolutions and a linear layer, with 3,874 parameters and He initialization."""
    from torch import nn

    layers = nn.Conv2d(1, 8, 4, stride=2), nn.Conv2d(8, 16, 3), nn.Linear(256, 10)
    for layer in layers:
        nn.init.kaiming_normal_(layer.weight)
    return nn.Sequential(layers[0], nn.ReLU(), layers[1], nn.ReLU(), nn.Flatten(), layers[2])


@dataclass(frozen=True, kw_only=True)
class _WithRoot(SampleData):
    """With `root`, subset 0 is a random sample of the other subsets, whatever their split."""

    root: bool = False

    def load(self, subsets: int, seed: int) -> Data:
        data = SampleData.load(self, subsets - self.root, seed)
        if not self.root:
            return data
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
