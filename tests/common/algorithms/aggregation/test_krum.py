import numpy as np
import pytest
from numpy.typing import NDArray
from support.expected_errors import raises
from support.samples import InOrder, context, fresh_rng

from comlad.algorithms.aggregation import Context
from comlad.algorithms.aggregation._krum import Krum, MultiKrum


def ranking_by_loops(vectors: NDArray[np.float64], count: int) -> list[int]:
    """The rows by the sum of the squared distances to their `count` nearest others."""
    n = len(vectors)
    scores = []
    for i in range(n):
        distances = sorted(
            float(((vectors[i] - vectors[j]) ** 2).sum()) for j in range(n) if j != i
        )
        scores.append(sum(distances[:count]))
    return sorted(range(n), key=lambda i: scores[i])


@pytest.mark.parametrize(
    ("n", "f", "dimension", "kind"),
    [
        (3, 0, 1, "normal"),
        (5, 1, 1, "whole numbers"),
        (5, 1, 300, "far from zero"),
        (9, 3, 300, "normal"),
        (9, 3, 300, "whole numbers"),
        (40, 18, 1, "whole numbers"),
        (40, 18, 1, "far from zero"),
    ],
)
def test_agrees_with_loops(n: int, f: int, dimension: int, kind: str) -> None:
    vectors = {
        "normal": fresh_rng(n).normal(3, 2, (n, dimension)),
        "whole numbers": fresh_rng(n).integers(0, 4, (n, dimension)).astype(float),
        "far from zero": 1e8 + fresh_rng(n).normal(0, 1, (n, dimension)),
    }[kind]
    blanchard = ranking_by_loops(vectors, n - f - 2)
    allouah = ranking_by_loops(vectors, n - f - 1)
    context = Context(f, InOrder())

    assert (Krum()(vectors, context) == vectors[blanchard[0]]).all()
    assert (Krum("n-f-1")(vectors, context) == vectors[allouah[0]]).all()
    mean = vectors[allouah[: n - f]].mean(axis=0)
    assert MultiKrum("n-f-1")(vectors, context) == pytest.approx(mean, rel=1e-12, abs=1e-14)
    mean = vectors[blanchard[:2]].mean(axis=0)
    assert MultiKrum(select=2)(vectors, context) == pytest.approx(mean, rel=1e-12, abs=1e-14)


def test_adds_up_the_configured_number_of_distances() -> None:
    # With 2 of the 4 others: 10, 5, 13, 50, 65. With 3: 110, 86, 62, 131, 165.
    vectors = np.array([[0.0], [1], [3], [10], [11]])

    assert Krum()(vectors, context(1)) == [1]
    assert Krum("n-f-1")(vectors, context(1)) == [3]
    assert MultiKrum(select=2)(vectors, context(1)) == [0.5]
    assert MultiKrum("n-f-1", select=2)(vectors, context(1)) == [2]
    assert MultiKrum()(vectors, context(1)) == [3.5]  # 0, 1, 3 and 10


def test_breaks_ties_at_random() -> None:
    vectors = np.array([[0.0], [1], [2], [3]])

    assert {float(Krum()(vectors, context(0, seed))[0]) for seed in range(20)} == {1, 2}
    assert Krum()(vectors, Context(0, InOrder())) == [1]
    assert {float(MultiKrum(select=1)(vectors, context(0, seed))[0]) for seed in range(20)} == {
        1,
        2,
    }


@pytest.mark.parametrize("far", [1e30, -1e153, 1e154, 1e200, np.finfo(np.float64).max])
def test_does_not_select_huge_byzantine_vectors(far: float) -> None:
    honest = fresh_rng().normal(0, 1, (7, 5))
    vectors = np.vstack([np.full((2, 5), far), honest])

    for rule in (Krum(), Krum("n-f-1"), MultiKrum(), MultiKrum("n-f-1")):
        assert np.abs(rule(vectors, context(2))).max() <= np.abs(honest).max()


def test_is_exactly_the_vector_of_a_majority() -> None:
    vector = fresh_rng().normal(1e6, 1, 50)
    vectors = np.vstack([np.tile(vector, (6, 1)), vector + 1e-6, vector - 1e-6])

    assert (Krum()(vectors, context(2)) == vector).all()


def test_returns_a_copy() -> None:
    vectors = fresh_rng().normal(0, 1, (5, 4))

    assert not np.shares_memory(Krum()(vectors, context(1)), vectors)


def test_averages_all_vectors_if_there_are_fewer_than_selected() -> None:
    vectors = fresh_rng().normal(0, 1, (6, 4))
    rule = MultiKrum(select=7)

    assert rule.shortfall(6, 1) is None
    assert rule(vectors, context(1)) == pytest.approx(vectors.mean(axis=0), rel=1e-12)
    assert rule.kappa(6, 1) == np.inf


def test_refuses_to_select_none() -> None:
    with raises("invalid-value", "select"):
        MultiKrum(select=0)


def test_has_the_kappa_of_the_paper() -> None:
    assert Krum("n-f-1").kappa(100, 20) == pytest.approx(8.0)
    assert Krum("n-f-1").kappa(100, 35) == pytest.approx(13.0)
    # κ = 6(n - f)/(m + 1 - f), with m = n - f - 2 = 78 neighbors.
    assert Krum().kappa(100, 20) == pytest.approx(480 / 59)
    assert MultiKrum("n-f-1").kappa(100, 20) == pytest.approx(8.0)
    assert MultiKrum("n-f-1", select=81).kappa(100, 20) == np.inf
