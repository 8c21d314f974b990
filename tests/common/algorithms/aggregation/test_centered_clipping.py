import numpy as np
import pytest
from numpy.typing import NDArray
from support.expected_errors import raises
from support.samples import context, fresh_rng

from comlad.algorithms.aggregation import Context
from comlad.algorithms.aggregation._reweighting import CenteredClipping


def clip_by_loops(
    vectors: NDArray[np.float64], center: NDArray[np.float64], radius: float | None, steps: int
) -> NDArray[np.float64]:
    for _ in range(steps):
        lengths = [float(np.linalg.norm(vector - center)) for vector in vectors]
        limit = float(np.median(lengths)) if radius is None else radius
        step = np.zeros_like(center)
        for vector, length in zip(vectors, lengths, strict=True):
            step += (vector - center) * min(1, limit / max(length, 1e-300)) / len(vectors)
        center = center + step
    return center


@pytest.mark.parametrize(
    ("radius", "steps", "n", "dimension"),
    [(None, 1, 1, 4), (None, 3, 9, 7), (0.5, 1, 2, 1), (0.5, 3, 30, 7), (100.0, 3, 9, 7)],
)
def test_agrees_with_loops(radius: float | None, steps: int, n: int, dimension: int) -> None:
    vectors = fresh_rng(n).normal(3, 2, (n, dimension))
    before = fresh_rng(1).normal(3, 1, dimension)
    rule = CenteredClipping(radius, steps)

    first = rule(vectors, context(0))
    second = rule(vectors, Context(0, fresh_rng(), previous=before))

    loops = clip_by_loops(vectors, np.zeros(dimension), radius, steps)
    assert first == pytest.approx(loops, rel=1e-12)
    assert second == pytest.approx(clip_by_loops(vectors, before, radius, steps), rel=1e-12)


def test_clips_each_difference_to_the_radius() -> None:
    vectors = np.array([[1.0], [100]])

    assert CenteredClipping(radius=2.0, iterations=1)(vectors, context(0)) == pytest.approx([1.5])
    assert CenteredClipping(radius=2.0, iterations=2)(vectors, context(0)) == pytest.approx([2.25])


def test_clips_to_the_median_distance_by_default() -> None:
    # The distances from 0 are 1, 2 and 10, and the last is clipped to 2.
    vectors = np.array([[1.0], [-2], [10]])

    assert CenteredClipping(iterations=1)(vectors, context(1)) == pytest.approx([1 / 3])


def test_scales_with_the_vectors_by_default() -> None:
    vectors = fresh_rng().normal(1, 1, (9, 4))
    rule = CenteredClipping()

    assert rule(1e-9 * vectors, context(2)) == pytest.approx(1e-9 * rule(vectors, context(2)))


@pytest.mark.parametrize("far", [1e30, 1e154, -1e200, np.finfo(np.float64).max])
def test_is_not_moved_by_huge_byzantine_vectors(far: float) -> None:
    honest = fresh_rng().normal(1, 1, (9, 5))
    vectors = np.vstack([honest, np.full((2, 5), far)])

    for rule in (CenteredClipping(), CenteredClipping(3.0)):
        moved = np.linalg.norm(rule(vectors, context(2)) - rule(honest, context(0)))
        assert moved < np.linalg.norm(honest, axis=1).max()


def test_stays_at_the_vector_of_the_majority() -> None:
    vectors = np.array([[2.0, 1]] * 3 + [[5, 5], [1e9, 0]])
    context = Context(2, fresh_rng(), previous=np.array([2.0, 1]))

    assert CenteredClipping()(vectors, context).tolist() == [2, 1]


def test_does_not_change_the_previous_aggregate() -> None:
    before = np.ones(3)

    CenteredClipping()(fresh_rng().normal(0, 1, (5, 3)), Context(0, fresh_rng(), previous=before))

    assert before.tolist() == [1, 1, 1]


@pytest.mark.parametrize(
    ("parameters", "key"),
    [({"radius": 0.0}, "radius"), ({"iterations": 0}, "iterations")],
)
def test_refuses_impossible_parameters(parameters: dict[str, float], key: str) -> None:
    with raises("invalid-value", key):
        CenteredClipping(**parameters)  # type: ignore[arg-type]
