import numpy as np
import pytest
from numpy.testing import assert_allclose
from support.rule_samples import apply, random_vectors

from comlad.algorithms.aggregation import aggregate as aggregate_vectors
from comlad.algorithms.aggregation._reference import FLTrust


def test_follows_the_papers_equations_on_an_example() -> None:
    # Cosines 0.6, 0.8 and −1; scaled to the root's norm of 10, the first two are (6, 8), (8, −6).
    vectors = np.array([[3.0, 4], [10, 0], [40, -30], [-7, 0], [0, 0]])

    assert_allclose(
        apply(FLTrust(1), vectors, 0), np.array([3.6 + 6.4, 4.8 - 4.8]) / 1.4, atol=1e-12
    )


def test_counts_a_weighted_vector_as_copies_and_ignores_the_trusted_weight() -> None:
    vectors = np.array([[10.0, 0], [3, 4], [40, -30]])

    weighted = aggregate_vectors(vectors, FLTrust(0), f=0, weights=[7, 3, 1])

    assert_allclose(weighted, apply(FLTrust(0), vectors[[0, 1, 1, 1, 2]], 0))


@pytest.mark.parametrize("scale", [1e-300, 1, 1e300])
def test_withstands_a_byzantine_majority_of_any_norm(scale: float) -> None:
    vectors = random_vectors()
    root = vectors[0].copy()
    vectors[3:] = scale * (vectors[3:] - 3)

    aggregate = apply(FLTrust(0), vectors, 8)

    assert aggregate @ root > 0
    assert np.linalg.norm(aggregate) <= np.linalg.norm(root)


@pytest.mark.parametrize("root", [[1.0, 2.0], [0.0, 0.0]])
def test_returns_the_trusted_vector_if_no_vector_agrees(root: list[float]) -> None:
    assert apply(FLTrust(0), np.array([root, [-1, -1], [-2, 0.5]]), 1).tolist() == root
