"""The data of five hospitals, an aggregator for local-only training, and the studies' claims."""

from collections.abc import Iterator
from dataclasses import dataclass
from functools import cache, partial
from itertools import product
from typing import Any

import numpy as np
from numpy.typing import NDArray

from comlad.algorithms.aggregation import Context
from comlad.problems.datasets import Data, SampleData, Samples, read_samples
from comlad_lab.study import Claim, Comparison, StudyResults

_HOSPITALS = 5
_HELD_OUT = 228
_SPLITS = 100  # the maximum number of seeds

# The Dirichlet α, which controls how much the hospitals differ in size and class balance.
_ALPHAS = {"uneven": 1.0, "specialised": 0.3}

Pair = tuple[NDArray[Any], NDArray[Any]]  # features and labels


@cache
def _samples() -> Samples:
    """The training samples and the held-out test set, which are the same for every seed."""
    samples = read_samples("breast-cancer")
    order = np.random.default_rng(0).permutation(len(samples.labels))
    test = order[:_HELD_OUT]
    train = order[_HELD_OUT:]
    features = samples.features
    labels = samples.labels
    return Samples(features[train], labels[train], test=(features[test], labels[test]))


@cache
def _split(kind: str, seed: int) -> Data:
    alpha = _ALPHAS[kind]
    problem = SampleData(data="breast-cancer", split="dirichlet", alpha=alpha, standardize=False)
    return problem.split_into(_HOSPITALS, seed, _samples())


def held_out() -> Pair:
    """The server's test set."""
    test = _samples().test
    assert test is not None
    return test


def _hospital(kind: str, device: int, seed: int) -> Pair:
    train = _split(kind, seed).train
    end = int(train["sizes"][: device + 1].sum())
    start = end - int(train["sizes"][device])
    return train["features"][start:end], train["labels"][start:end]


# Data functions take no arguments, so define one for each name that the study's `data` can produce.
for _kind, _device, _seed in product(_ALPHAS, range(_HOSPITALS), range(_SPLITS)):
    globals()[f"{_kind}_{_device}_{_seed}"] = partial(_hospital, _kind, _device, _seed)


@dataclass(frozen=True)
class Alone:
    """Use only one device's update, as if that device trained alone."""

    device: int

    def shortfall(self, n: int, f: int) -> str | None:
        return None if 0 <= self.device < n else f"device {self.device} is not among {n} devices"

    def __call__(self, vectors: NDArray[np.floating], context: Context) -> NDArray[np.float64]:
        vector: NDArray[np.float64] = vectors[self.device].astype(np.float64)
        return vector


def claims(results: StudyResults) -> Iterator[Claim]:
    """Compare the robustly trained joint model with the honest hospitals' local-only models."""
    accuracy = results.each("accuracy")
    alone = [accuracy[f"hospital {device} alone"] for device in range(_HOSPITALS)]
    for label, case, honest in (
        ("no attack", "Without an attack", _HOSPITALS),
        ("sign flip", "If one hospital flips signs", _HOSPITALS - 1),
        ("ALIE", "If one hospital runs ALIE", _HOSPITALS - 1),
    ):
        joint = accuracy[f"{label}, NNM + trimmed mean"]
        for which, local in (
            ("average", np.mean(alone[:honest], axis=0)),
            ("best", np.max(alone[:honest], axis=0)),  # the best hospital depends on the seed
        ):
            yield Claim(
                f"{case}, the joint model beats the {which} honest hospital's local model",
                Comparison("local − joint accuracy", local - joint, limit=0.0),
            )
