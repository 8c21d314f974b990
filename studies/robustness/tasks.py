"""The data that only this study uses."""

import numpy as np
from sklearn.datasets import load_breast_cancer, load_digits

# The server's samples for validated-fedavg. No method trains on them.
VALIDATION_SAMPLES = 100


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
