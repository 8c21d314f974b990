import numpy as np
import pytest
from numpy.typing import NDArray
from support.samples import InOrder, context, fresh_rng

from comlad.algorithms.aggregation import Context
from comlad.algorithms.aggregation._krum import Bulyan


def bulyan_by_loops(vectors: NDArray[np.float64], f: int) -> list[float]:
    """The definition; the first of tied vectors."""
    left: list[int] = list(range(len(vectors)))
    selected: list[int] = []
    while len(selected) < len(vectors) - 2 * f:
        scores = []
        for i in left:
            distances = sorted(((vectors[i] - vectors[j]) ** 2).sum() for j in left if j != i)
            scores.append(sum(distances[: max(len(left) - f - 2, 1)]))
        selected.append(left.pop(scores.index(min(scores))))
    result = []
    for column in vectors[selected].T:
        median = np.median(column)
        smaller_first = sorted(column, key=lambda value: (abs(value - median), value))
        larger_first = sorted(column, key=lambda value: (abs(value - median), -value))
        count = len(selected) - 2 * f
        result.append(float(np.mean([smaller_first[:count], larger_first[:count]])))
    return result


@pytest.mark.parametrize(
    ("n", "f", "dimension"),
    [(3, 0, 1), (7, 1, 200), (11, 2, 1), (16, 3, 20)],
)
def test_agrees_with_loops(n: int, f: int, dimension: int) -> None:
    vectors = fresh_rng(n).normal(3, 2, (n, dimension))

    aggregate = Bulyan()(vectors, Context(f, InOrder()))

    assert aggregate == pytest.approx(bulyan_by_loops(vectors, f), rel=1e-12, abs=1e-14)


def test_agrees_with_loops_on_ties() -> None:
    for seed in range(8):
        vectors = fresh_rng(seed).integers(0, 4, (11, 3)).astype(float)

        aggregate = Bulyan()(vectors, Context(2, InOrder()))

        assert aggregate == pytest.approx(bulyan_by_loops(vectors, 2), rel=1e-12)


def test_averages_around_the_median_of_the_selected() -> None:
    # The two at 99 are not selected; nearest to the medians, 3 and 2, are 2, 3, 4 and 1, 2, 3.
    vectors = np.array([[1.0, 4], [2, 3], [3, 2], [4, 1], [8, 0], [99, 99], [-99, 99]])

    assert Bulyan()(vectors, context(1)) == pytest.approx([3, 2])


def test_does_not_depend_on_the_order_of_the_vectors() -> None:
    vectors = fresh_rng().normal(0, 1, (15, 4))

    shuffled = Bulyan()(fresh_rng(1).permutation(vectors), context(3))

    assert shuffled == pytest.approx(Bulyan()(vectors, context(3)), rel=1e-12)


def test_breaks_ties_at_random() -> None:
    # One of the last three is selected, of which two are equally near to each other.
    vectors = np.array([[0.0], [0.1], [0.3], [0.6], [1.0], [10.0], [11.0]])

    assert len({float(Bulyan()(vectors, context(1, seed))[0]) for seed in range(20)}) > 1


@pytest.mark.parametrize("far", [1e30, 1e154, -1e200, np.finfo(np.float64).max])
def test_is_not_moved_by_huge_byzantine_vectors(far: float) -> None:
    honest = fresh_rng().normal(0, 1, (9, 5))
    vectors = np.vstack([[[far] * 5, [-far] * 5], honest])

    assert np.abs(Bulyan()(vectors, context(2))).max() <= np.abs(honest).max()


def test_has_kappa_0_for_f_0() -> None:
    assert Bulyan().kappa(10, 0) == 0
    assert Bulyan().kappa(8, 2) == np.inf
