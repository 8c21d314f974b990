"""A weighted aggregator is the aggregator without weights on w_i copies of each vector."""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import numpy as np
import pytest
from numpy.typing import NDArray
from support.expected_errors import raises
from support.rule_samples import apply, random_vectors
from support.rule_tables import RULES, WEIGHTED
from support.samples import fresh_rng, name_of

from comlad.algorithms.aggregation import AGGREGATORS, Aggregation, Context, aggregate
from comlad.algorithms.aggregation._blocks import WIDE_BLOCK_COLUMNS
from comlad.algorithms.aggregation._coordinate_wise import Median

MEDIAN_NORM = {"kind": "mean", "before": [{"kind": "clipping", "limit": "median"}]}
OF_COPIES = [table for table in WEIGHTED if table != MEDIAN_NORM]  # whose median counts devices


def weighted(table: Any, vectors: NDArray[Any], weights: Any, f: int) -> NDArray[np.float64]:
    context = Context(f, fresh_rng(), tuple(range(len(vectors))), weights=np.array(weights))
    return Aggregation.of(table)(vectors, context)


def on_copies(table: Any, vectors: NDArray[Any], weights: Any, f: int) -> NDArray[np.float64]:
    return apply(Aggregation.of(table), np.repeat(vectors, weights, axis=0), f)


def cases(count: int) -> Iterator[tuple[NDArray[np.float64], NDArray[np.int64], int]]:
    """Vectors, unequal weights and F. Without ties, which aggregators break at random."""
    rng = fresh_rng()
    for _ in range(count):
        weights = rng.permutation(9)[: rng.integers(4, 8)] + 1
        yield rng.normal(1, 2, (len(weights), 6)), weights, int(rng.integers(weights.sum() // 3))


@pytest.mark.parametrize("table", OF_COPIES, ids=name_of)
def test_is_the_aggregator_on_copies(table: dict[str, Any]) -> None:
    for case in cases(6):
        assert weighted(table, *case) == pytest.approx(on_copies(table, *case), abs=1e-6)


@pytest.mark.parametrize("table", OF_COPIES, ids=name_of)
def test_a_device_counts_as_two_with_half_of_its_samples(table: dict[str, Any]) -> None:
    vectors = random_vectors(5)

    whole = weighted(table, vectors, [700, 1800, 900, 50, 2400], 1000)

    halves = weighted(table, vectors[[0, 1, 2, 3, 4, 4]], [700, 1800, 900, 50, 1200, 1200], 1000)
    assert whole == pytest.approx(halves, abs=1e-6)


@pytest.mark.parametrize("table", WEIGHTED, ids=name_of)
def test_equal_weights_give_the_same_bits_as_none(table: dict[str, Any]) -> None:
    vectors = random_vectors()

    result = aggregate(vectors, table, 2, weights=[70] * 11, rng=1)

    assert result.tobytes() == aggregate(vectors, table, 2, rng=1).tobytes()


@pytest.mark.parametrize("dtype", [np.float32, np.float64])
@pytest.mark.filterwarnings("ignore:.*withstands only")
def test_if_all_agree_that_is_the_result(dtype: type[np.floating[Any]]) -> None:
    vectors = np.tile(np.array([-0.96, 0, 3e4], dtype), (11, 1))

    for tables, weights in ((RULES + WEIGHTED, None), (WEIGHTED, [20] * 7 + [80] * 4)):
        for table in tables:
            result = aggregate(vectors, table, 2, weights=weights)
            expected = np.sign(vectors[0]) if table["kind"] == "majority-vote" else vectors[0]
            assert result == pytest.approx(expected, rel=8 * float(np.finfo(dtype).eps)), table


@pytest.mark.parametrize("kind", ["trimmed-mean", "median", "meamed"])
@pytest.mark.parametrize("width", [40, 2 * WIDE_BLOCK_COLUMNS + 3])
def test_sorts_equal_values_and_zeros_of_both_signs(kind: str, width: int) -> None:
    vectors = fresh_rng().choice(np.array([-2, -1, -0.0, 0, 1, 3], np.float32), (5, width))
    case = vectors, [1, 4, 2, 2, 3], 3

    np.testing.assert_allclose(weighted(kind, *case), on_copies(kind, *case), atol=1e-15)


@pytest.mark.parametrize(
    "table", [each for each in WEIGHTED if Aggregation.of(each).kappa(100, 18) < 1e9], ids=name_of
)
def test_keeps_its_kappa_although_most_devices_are_byzantine(table: dict[str, Any]) -> None:
    honest = random_vectors(3)
    weights = [40, 30, 12] + [3] * 6
    mean = np.average(honest, axis=0, weights=weights[:3])
    variance = np.average(((honest - mean) ** 2).sum(axis=1), weights=weights[:3])

    for distance in (0.1, 1, 3, 10, 1e3, 1e30, 1e200):
        vectors = np.vstack([honest, np.tile(mean + distance, (6, 1))])
        # Distances that were measured from the five others would not tell it from honest ones.
        vectors[3] = mean + min(distance, 1e9)
        error = weighted(table, vectors, weights, 18) - mean
        assert error @ error <= Aggregation.of(table).kappa(100, 18) * variance


def test_a_vector_that_is_not_finite_lowers_f_by_its_weight() -> None:
    vectors = np.array([[np.nan], [1], [2], [9]])

    assert weighted("trimmed-mean", vectors, [3, 2, 4, 3], 4) == pytest.approx([27 / 7])


def test_the_largest_weights_stay_exact() -> None:
    assert weighted("median", np.array([[1.0], [2], [7]]), [2**53, 1, 2**53], 0).tolist() == [2]
    assert weighted("faba", np.array([[1], [1e99], [1]]), [2**53, 1, 2**53], 1).tolist() == [1]


def test_the_median_norm_counts_devices_and_needs_no_f() -> None:
    result = aggregate([[1], [2], [-1000]], MEDIAN_NORM, 1, weights=[8, 1, 1])

    assert result == pytest.approx([(8 * 1 + 2 - 2) / 10])


@dataclass(frozen=True)
class First(Median):
    def __call__(self, vectors: NDArray[np.floating], context: Context) -> NDArray[np.float64]:
        return np.asarray(vectors[0], np.float64)


@pytest.mark.parametrize(
    ("rule", "way_out"),
    [
        ("bulyan", "use multi-krum"),
        ("mda", "exact = false"),
        ("smea", "use caf"),
        ({"kind": "phocas", "trim": 2}, "fraction"),
        ({"kind": "multi-krum", "neighbors": "n-f-1", "select": 3}, "select"),
        ({"kind": "median", "before": [{"kind": "bucketing"}]}, "use nnm"),
        (First(), "uses_weights=True"),
    ],
)
def test_an_aggregator_without_a_weighted_version_names_the_way_out(
    rule: Any, way_out: str
) -> None:
    with raises("conflict") as caught:
        weighted(rule, random_vectors(), range(1, 12), 5)

    assert way_out in str(caught.value)


@pytest.mark.parametrize("kind", ["krum", "multi-krum"])
def test_krum_counts_copies_if_equally_weighted_vectors_are_too_few(kind: str) -> None:
    case = np.array([[0.0], [1], [5]]), [10, 10, 10], 10

    assert Aggregation.of(kind).weighted_shortfall(30, 10) is None
    assert 0 <= weighted(kind, *case)[0] <= 1


def test_weighted_krum_uses_the_configured_number_of_neighbors() -> None:
    case = np.array([[0.0], [1], [3], [10]]), [1, 1, 1, 2], 1

    for neighbors, chosen in (("n-f-2", 1), ("n-f-1", 3)):
        table = {"kind": "krum", "neighbors": neighbors}
        assert weighted(table, *case) == on_copies(table, *case) == [chosen]


def test_all_other_aggregators_are_tested() -> None:
    assert {table["kind"] for table in WEIGHTED} == {*AGGREGATORS.builtin} - {
        "bulyan",
        "fltrust",  # its trusted vector has no copies; see test_fltrust.py
        "smea",
        "history-filter",
        "validated-weights",  # it has one score per device; see test_validated.py
    }
