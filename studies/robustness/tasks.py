"""The data that only this study uses."""

import runpy
from pathlib import Path

import numpy as np
from sklearn.datasets import load_breast_cancer, load_digits

# The server's samples for validated-fedavg. No method trains on them.
VALIDATION_SAMPLES = 100
_FASHION = Path(__file__).resolve().parents[1] / "load/fashion.py"


def digits():
    features, labels = _shuffled(load_digits())
    return features[VALIDATION_SAMPLES:].reshape(-1, 8, 8) / 16, labels[VALIDATION_SAMPLES:]


def digits_validation():
    features, labels = _shuffled(load_digits())
    return features[:VALIDATION_SAMPLES].reshape(-1, 8, 8) / 16, labels[:VALIDATION_SAMPLES]


def table():
    features, labels = _shuffled(load_breast_cancer())
    return features[VALIDATION_SAMPLES:], labels[VALIDATION_SAMPLES:]


def table_validation():
    features, labels = _shuffled(load_breast_cancer())
    return features[:VALIDATION_SAMPLES], labels[:VALIDATION_SAMPLES]


def two_classes():
    """The small Fashion-MNIST, with its even classes against its odd ones."""
    images, labels, test_images, test_labels = runpy.run_path(str(_FASHION))["pooled"]()
    return images, labels % 2, test_images, test_labels % 2


def rare_words():
    """Texts of two words out of 2,000, so that few devices see a given word in a round."""
    rng = np.random.default_rng(0)
    sentiments = rng.normal(size=2000)
    words = rng.integers(len(sentiments), size=(10_000, 2))

    features = np.zeros((len(words), len(sentiments)), np.float32)
    np.put_along_axis(features, words, 1, axis=1)
    is_positive = sentiments[words].sum(axis=1) > 0
    return features, is_positive.astype(int)


def _shuffled(dataset):
    order = np.random.default_rng(0).permutation(len(dataset.target))
    return dataset.data[order], dataset.target[order]
