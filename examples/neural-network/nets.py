from sklearn.datasets import load_digits
from torch import nn


def net():
    return nn.Sequential(nn.Conv2d(1, 16, 3), nn.ReLU(), nn.Flatten(), nn.Linear(16 * 6 * 6, 10))


def data():
    digits = load_digits()
    return digits.images.astype("float32") / 16, digits.target
