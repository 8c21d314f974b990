import math

import numpy as np
import pytest
from numpy.typing import NDArray
from support.expected_errors import raises
from support.samples import context, fresh_rng

from comlad.algorithms.aggregation import AdaptiveRobustClipping, Aggregation, Clipping, Mean
from comlad.algorithms.aggregation._coordinate_wise import Median

ARC = AdaptiveRobustClipping()


class TestClipping:
    def test_scales_longer_vectors_down_to_the_limit(self) -> None:
        vectors = np.array([[3.0, 4], [0, 1], [0, 0], [-30, 40], [0.6, -0.8]])

        clipped = Clipping(1.0)(vectors, context(0))

        expected = [[0.6, 0.8], [0, 1], [0, 0], [-0.6, 0.8], [0.6, -0.8]]
        assert clipped == pytest.approx(np.array(expected), rel=1e-15)

    def test_does_not_change_shorter_vectors(self) -> None:
        vectors = fresh_rng().normal(0, 1, (6, 4))

        clipped = Clipping(100.0)(vectors, context(0))

        assert clipped.tobytes() == vectors.tobytes()
        assert clipped is not vectors

    @pytest.mark.parametrize("size", [1e-300, 5e-324, 1e160, 1e308])
    def test_clips_vectors_whose_squared_norm_overflows(self, size: float) -> None:
        vectors = size * np.array([[1.0, 0, 0], [0, -1, 0]])

        clipped = Clipping(1.0)(vectors, context(0))

        assert clipped == pytest.approx(
            min(1, size) * np.array([[1.0, 0, 0], [0, -1, 0]]), rel=1e-15
        )

    @pytest.mark.parametrize("limit", [0.0, -1.0, float("inf"), float("nan")])
    def test_refuses_a_limit_that_is_not_positive_and_finite(self, limit: float) -> None:
        with raises("invalid-value", "limit"):
            Clipping(limit)


def clip_the_longest(vectors: NDArray[np.float64], f: int) -> NDArray[np.float64]:
    """The definition, for vectors of different lengths."""
    n = len(vectors)
    longest_first = sorted(range(n), key=lambda i: -math.dist(vectors[i], [0] * len(vectors[i])))
    k = math.floor(2 * f * (n - f) / n)
    limit = np.linalg.norm(vectors[longest_first[k]])
    clipped = vectors.copy()
    for i in longest_first[:k]:
        clipped[i] *= limit / np.linalg.norm(vectors[i])
    return clipped


class TestAdaptiveRobustClipping:
    @pytest.mark.parametrize(("n", "f"), [(1, 0), (5, 1), (9, 4), (20, 3), (100, 20)])
    def test_agrees_with_its_definition(self, n: int, f: int) -> None:
        vectors = fresh_rng(n).normal(0, 1, (n, 7))

        assert ARC(vectors, context(f)) == pytest.approx(clip_the_longest(vectors, f), rel=1e-14)

    def test_clips_k_vectors(self) -> None:
        vectors = np.arange(1.0, 101)[:, None]

        clipped = ARC(vectors, context(20))

        assert np.count_nonzero(clipped != vectors) == 32  # ⌊2 · 20 · 80/100⌋
        assert clipped.max() == 68

    def test_does_not_change_the_vectors_for_f_0(self) -> None:
        vectors = fresh_rng().normal(0, 1, (6, 4))

        assert ARC(vectors, context(0)).tobytes() == vectors.tobytes()

    def test_does_not_change_vectors_of_equal_norm(self) -> None:
        vectors = np.array([[3.0, 4, 0], [4, 3, 0], [0, -3, 4], [5, 0, 0], [0, 0, -5]])

        assert (ARC(vectors, context(2)) == vectors).all()

    @pytest.mark.parametrize("far", [1e9, 1e200, 1e308])
    def test_clips_a_huge_vector_to_the_longest_honest_one(self, far: float) -> None:
        honest = fresh_rng().normal(0, 1, (8, 3))

        clipped = ARC(np.vstack([honest, np.full((1, 3), far)]), context(1))

        longest = np.linalg.norm(honest, axis=1).max()
        assert np.linalg.norm(clipped[8]) <= longest * (1 + 1e-15)

    def test_equals_clipping_to_the_norm_of_the_next_vector(self) -> None:
        vectors = fresh_rng().normal(0, 1, (10, 5))
        limit = np.sort(np.linalg.norm(vectors, axis=1))[10 - 4 - 1]  # k = ⌊2 · 3 · 7/10⌋

        adaptive = ARC(vectors, context(3))

        assert adaptive == pytest.approx(Clipping(float(limit))(vectors, context(3)), rel=1e-14)

    def test_adds_at_most_the_papers_bound_to_kappa(self) -> None:
        for n in range(1, 60):
            for f in range((n + 1) // 2):
                added = ARC.kappa_before(0.5, n, f) - 0.5
                assert 0 <= added <= 2 * f / (n - 2 * f) + 1e-12

    def test_adds_to_the_kappa_of_the_aggregator(self) -> None:
        added = 32 / (80 - 32)

        assert Aggregation(Median(), (ARC,)).kappa(100, 20) == pytest.approx(64 / 9 + added)
        assert math.isinf(Aggregation(Mean(), (ARC,)).kappa(100, 20))
