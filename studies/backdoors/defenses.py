"""Three backdoor defenses as custom aggregators. They are not built in; README.md says why."""

from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from comlad.algorithms.aggregation import Context

Vectors = NDArray[np.floating]


class _AnyCount:
    def shortfall(self, n: int, f: int) -> str | None:
        return None if n >= 1 else "there is no vector"


@dataclass(frozen=True)
class ClippingWithNoise(_AnyCount):
    """Clip, average and add Gaussian noise ("weak DP"; Sun et al., arXiv 1911.07963, Section 3).

    The paper uses a fixed bound. Here it is the median norm S, which needs no tuning.

    Args:
        noise: The standard deviation per coordinate, as a multiple of S.
    """

    noise: float = 0.01

    def admitted(self, vectors: Vectors) -> NDArray[np.bool_]:
        return np.ones(len(vectors), bool)

    def __call__(self, vectors: Vectors, context: Context) -> NDArray[np.float64]:
        vectors = vectors.astype(np.float64)
        norms = np.linalg.norm(vectors, axis=1)
        bound = float(np.median(norms))
        admitted = self.admitted(vectors)
        factors = admitted * np.minimum(norms, bound) / np.where(norms > 0, norms, 1)
        noise = context.rng.normal(0, self.noise * bound, vectors.shape[1])
        return np.asarray(factors @ vectors / admitted.sum() + noise)


@dataclass(frozen=True)
class Flame(ClippingWithNoise):
    """FLAME: cluster by angle, then clip and add noise (Nguyen et al., USENIX Security 2022).

    Algorithm 1 runs HDBSCAN with min_cluster_size = n/2 + 1 and min_samples = 1. That selects the
    first group to reach a majority in single-linkage clustering, which is computed here directly.
    The paper compares the angles of the local models; an aggregator sees only their updates.
    """

    noise: float = 0.001

    def admitted(self, vectors: Vectors) -> NDArray[np.bool_]:
        norms = np.linalg.norm(vectors, axis=1, keepdims=True)
        units = vectors / np.where(norms > 0, norms, 1)
        groups = np.arange(len(vectors))
        first, second = np.triu_indices(len(vectors), 1)
        members = groups == 0
        for pair in np.argsort(-(units @ units.T)[first, second], kind="stable"):
            groups[groups == groups[first[pair]]] = groups[second[pair]]
            members = groups == groups[second[pair]]
            if 2 * members.sum() > len(vectors):
                break
        return np.asarray(members)


@dataclass(frozen=True)
class RobustLearningRate(_AnyCount):
    """The mean, reversed in coordinates whose signs disagree (Ozdayi et al., AAAI 2021).

    Args:
        threshold: θ, the smallest |Σ sign| that is not reversed; the paper uses 4 for ten devices.
    """

    threshold: int = 4

    def __call__(self, vectors: Vectors, context: Context) -> NDArray[np.float64]:
        mean = vectors.mean(axis=0, dtype=np.float64)
        agrees = np.abs(np.sign(vectors).sum(axis=0)) >= self.threshold
        return np.asarray(np.where(agrees, mean, -mean))
