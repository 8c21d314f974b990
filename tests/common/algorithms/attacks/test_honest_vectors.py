import numpy as np
import pytest
from numpy.typing import NDArray
from support.samples import fresh_rng

from comlad.algorithms.attacks import HonestVectors


def given(vectors: NDArray[np.float64]) -> HonestVectors:
    return HonestVectors(lambda: vectors)


@pytest.fixture
def vectors() -> NDArray[np.float64]:
    return fresh_rng().normal(3, 2, (9, 40_000))  # several blocks of columns


def test_moments_agree_with_plain_loops(vectors: NDArray[np.float64]) -> None:
    honest = given(vectors)
    mean = sum(vectors) / 9
    variance = sum((vector - mean) ** 2 for vector in vectors) / 8

    # pytest.approx takes seconds for arrays of this size.
    np.testing.assert_allclose(honest.mean, mean, rtol=1e-14)
    np.testing.assert_allclose(honest.deviation, np.sqrt(variance), rtol=1e-14)
    for j, vector in enumerate(vectors):
        assert honest.norms[j] == pytest.approx(np.linalg.norm(vector), rel=1e-13)
        distance = ((vector - mean) ** 2).sum()
        assert honest.squared_distances[j] == pytest.approx(distance, rel=1e-13)
        for i in range(9):
            product = (vectors[i] - mean) @ (vector - mean)
            assert honest.gram[i, j] == pytest.approx(product, rel=1e-9, abs=1e-6)


def test_projections_and_combinations_agree_with_plain_loops(
    vectors: NDArray[np.float64],
) -> None:
    honest = given(vectors)
    rng = fresh_rng(1)
    direction = rng.normal(0, 1, 40_000)
    weights = rng.normal(0, 1, 9)
    centred = vectors - sum(vectors) / 9

    projected = honest.project(direction)
    combined = honest.combine(weights)

    assert projected == pytest.approx([row @ direction for row in centred], rel=1e-9)
    expected = sum(w * row for w, row in zip(weights, centred, strict=True))
    np.testing.assert_allclose(combined, expected, rtol=1e-9, atol=1e-12)


def test_small_differences_of_large_vectors_are_kept() -> None:
    """Where ‖c_i‖² + ‖c_j‖² − 2⟨c_i, c_j⟩ would have no digit left."""
    honest = given(np.array([[1e9], [1e9 + 1], [1e9 + 2]]))

    assert honest.squared_distances == pytest.approx([1, 0, 1])
    assert honest.gram.diagonal() == pytest.approx([1, 0, 1])
    assert honest.deviation == pytest.approx([1])


def test_vectors_are_computed_once_and_only_if_used() -> None:
    calls = []

    def compute() -> NDArray[np.float64]:
        calls.append(1)
        return np.ones((3, 2))

    honest = HonestVectors(compute)
    assert calls == []
    _ = honest.mean, honest.deviation, honest.vectors, honest.gram

    assert calls == [1]


def test_a_cached_result_is_computed_once_for_each_key() -> None:
    honest = given(np.ones((3, 2)))
    calls = []

    def count() -> int:
        calls.append(1)
        return len(calls)

    assert [honest.cached(key, count) for key in ("a", "b", "a")] == [1, 2, 1]


@pytest.mark.parametrize(
    "name", ["vectors", "mean", "deviation", "gram", "squared_distances", "norms"]
)
def test_arrays_are_read_only(name: str) -> None:
    array = getattr(given(np.ones((3, 2))), name)

    with pytest.raises(ValueError, match="read-only"):
        array += 1
