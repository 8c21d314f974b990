"""The defenses of studies/backdoors, compared with plain implementations."""

import numpy as np
import pytest
from numpy.testing import assert_allclose
from support.paths import ROOT
from support.rule_samples import apply, random_vectors
from support.samples import fresh_rng

from comlad.algorithms.aggregation import Aggregation, Aggregator
from comlad.plugins.files import load_references

STUDIES = ROOT / "studies"


def defense(name: str, **keys: float) -> Aggregator:
    table = load_references({"kind": f"defenses.py:{name}", **keys}, STUDIES / "backdoors")
    return Aggregation.of(table).rule


@pytest.mark.parametrize("seed", range(3))
def test_flame_averages_the_clipped_cluster_of_hdbscan(seed: int) -> None:
    from sklearn.cluster import HDBSCAN

    rng = fresh_rng(seed)
    n = 8 + seed
    vectors = rng.normal(rng.normal(0, 1, (3, 20))[rng.integers(3, size=n)], 1 + seed % 3)
    options = {"min_samples": 1, "metric": "cosine", "allow_single_cluster": True, "copy": True}
    admitted = vectors[HDBSCAN(n // 2 + 1, **options).fit_predict(vectors) == 0]
    bound = np.median(np.linalg.norm(vectors, axis=1))
    clipped = [row * min(1, bound / np.linalg.norm(row)) for row in admitted]

    assert_allclose(apply(defense("Flame", noise=0.0), vectors, 0), np.mean(clipped, axis=0))


def test_noise_is_a_multiple_of_the_median_norm() -> None:
    vectors = random_vectors(5, 10_000) * np.arange(1, 6)[:, None]
    clipping = Aggregation.of({"before": [{"kind": "clipping", "limit": "median"}]})

    noise = apply(defense("ClippingWithNoise"), vectors, 0) - apply(clipping, vectors, 0)

    assert noise.std() == pytest.approx(0.01 * np.linalg.norm(vectors[2]), rel=0.03)


def test_robust_learning_rate_reverses_coordinates_below_the_threshold() -> None:
    vectors = np.array([[1.0, -1, 9, 0], [2, -1, 1, 0], [3, -1, 1, 0], [2, 0, -3, 8]])

    assert apply(defense("RobustLearningRate", threshold=3), vectors, 0).tolist() == [
        2,
        -0.75,
        -2,
        -2,
    ]
