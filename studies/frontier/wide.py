"""An MLP for Fashion-MNIST with 1,068,810 parameters."""

from torch import nn


def net():
    return nn.Sequential(
        nn.Flatten(),
        nn.Linear(784, 1024),
        nn.ReLU(),
        nn.Linear(1024, 256),
        nn.ReLU(),
        nn.Linear(256, 10),
    )
