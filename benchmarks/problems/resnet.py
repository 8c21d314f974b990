# mypy: ignore-errors
"""ResNet-18 (He et al., CVPR 2016) with GroupNorm, and a small part of Fashion-MNIST."""

import numpy as np
from torch import nn

from comlad.problems.datasets import read_samples

_SAMPLES = 2000


class Block(nn.Module):
    """Two convolutions and a shortcut. More output channels halve the resolution."""

    def __init__(self, inputs, outputs):
        super().__init__()
        stride = outputs // inputs
        first = _convolution(inputs, outputs, size=3, stride=stride)
        second = _convolution(outputs, outputs, size=3, stride=1)
        self.body = nn.Sequential(first, nn.ReLU(), second)
        self.shortcut = nn.Identity()
        if stride > 1:
            self.shortcut = _convolution(inputs, outputs, size=1, stride=stride)

    def forward(self, x):
        return (self.body(x) + self.shortcut(x)).relu()


def network():
    layers = [_convolution(1, 64, size=7, stride=2), nn.ReLU(), nn.MaxPool2d(3, 2, padding=1)]
    for inputs, outputs in ((64, 64), (64, 128), (128, 256), (256, 512)):
        layers += [Block(inputs, outputs), Block(outputs, outputs)]
    return nn.Sequential(*layers, nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(512, 10))


def data():
    samples = read_samples("fashion-mnist")
    return samples.features[:_SAMPLES] / np.float32(255), samples.labels[:_SAMPLES]


def _convolution(inputs, outputs, size, stride):
    convolution = nn.Conv2d(inputs, outputs, size, stride, padding=size // 2, bias=False)
    return nn.Sequential(convolution, nn.GroupNorm(32, outputs))
