"""Aggregators on many short vectors, compared with naive twins."""

from collections.abc import Callable
from typing import Any

import numpy as np
import pytest
from numpy.typing import NDArray
from support.expected_errors import raises
from support.samples import context, fresh_rng

from comlad.algorithms.aggregation import (
    Aggregation,
    Context,
    NearestNeighborMixing,
    Rows,
)
from comlad.algorithms.aggregation._distances import inner_products, squared_distances
from comlad.algorithms.aggregation._krum import MultiKrum
from comlad.algorithms.aggregation._preaggregators import Bucketing
from comlad.algorithms.aggregation._reweighting import GeometricMedian

pytestmark = pytest.mark.central

Array = NDArray[Any]
N = 1003
F = 200
NNM = {"kind": "trimmed-mean", "before": [{"kind": "nnm"}]}
# Each maps standard normal vectors to the input, whose first F rows are Byzantine.
INPUTS: dict[str, Callable[[Array], Array]] = {
    "normal": lambda x: x,
    "clustered": lambda x: x + 1e6,
    "huge beside a cluster": lambda x: np.vstack([1e30 * x[:F], x[F:] + 1e6]),
    "equal majority": lambda x: np.vstack([x[:F], np.tile(x[-1], (N - F, 1))]),
}


def normal(dimension: int, n: int = N) -> Array:
    return fresh_rng().normal(0, 1, (n, dimension))


def naive_distances(vectors: Array) -> Array:
    differences = (vectors - vector for vector in vectors)
    return np.array([np.einsum("ij,ij->i", each, each) for each in differences])


@pytest.mark.parametrize("dimension", [6, 101])
class TestNaiveTwins:
    @pytest.mark.parametrize(
        "name",
        [
            pytest.param("normal", marks=pytest.mark.long),
            pytest.param("clustered", marks=pytest.mark.long),
            "huge beside a cluster",
        ],
    )
    def test_distances(self, dimension: int, name: str) -> None:
        vectors = INPUTS[name](normal(dimension))

        np.testing.assert_allclose(squared_distances(vectors), naive_distances(vectors), rtol=1e-11)

    @pytest.mark.long
    @pytest.mark.parametrize("f", [0, 100, 451, N - 1])
    def test_nnm(self, dimension: int, f: int) -> None:
        vectors = normal(dimension)

        mixed = NearestNeighborMixing()(vectors, context(f))

        nearest = naive_distances(vectors).argsort()[:, : N - f]
        np.testing.assert_allclose(mixed, [vectors[row].mean(0) for row in nearest], atol=1e-13)

    @pytest.mark.long
    @pytest.mark.parametrize("f", [0, 100, 451])
    def test_multi_krum(self, dimension: int, f: int) -> None:
        vectors = normal(dimension)

        result = MultiKrum(select=300)(vectors, context(f))

        scores = np.sort(naive_distances(vectors))[:, 1 : N - f - 1].sum(axis=1)
        np.testing.assert_allclose(result, vectors[scores.argsort()[:300]].mean(0), atol=1e-13)

    @pytest.mark.parametrize("start", ["median", "zero"])
    def test_geometric_median(self, dimension: int, start: Any) -> None:
        vectors = normal(dimension) + 3

        result = GeometricMedian(3, start=start)(vectors, context(F))

        point = np.median(vectors, axis=0) * (start == "median")
        for _ in range(3):
            point = np.average(vectors, 0, 1 / np.linalg.norm(vectors - point, axis=1))
        np.testing.assert_allclose(result, point, rtol=1e-12)


def test_geometric_median_is_exactly_the_vector_of_a_majority() -> None:
    vectors = INPUTS["equal majority"](normal(6))

    assert (GeometricMedian()(vectors, context(F)) == vectors[-1]).all()


def test_refuses_vectors_most_of_which_overflow() -> None:
    with raises("not-finite"):
        GeometricMedian()(1e200 * normal(6), context(F))


def test_reads_rows_from_their_receive_buffers() -> None:
    vectors = normal(101)
    aggregation = Aggregation.of(NNM)
    rows = Rows([(None, vector) for vector in vectors], 101, vectors.dtype)

    result, _ = aggregation.aggregate_lazy_rows(rows, context(F), np.empty(101))

    np.testing.assert_allclose(result, aggregation(vectors, context(F)), atol=1e-13)


@pytest.mark.long
def test_sums_the_gram_matrix_of_many_long_vectors_over_wide_blocks() -> None:
    vectors = normal(N + 50).astype(np.float32)

    exact = vectors.astype(np.float64)
    np.testing.assert_allclose(inner_products(vectors), exact @ exact.T, atol=1e-10)


@pytest.mark.parametrize(
    ("shape", "is_reported"), [((1000, 3), True), ((1001, 500), False), ((1001, 501), True)]
)
def test_bucketing_reports_no_matrix_that_dwarfs_the_vectors(
    shape: tuple[int, int], is_reported: bool
) -> None:
    reporting = Context(F, fresh_rng(), reports=[])

    Bucketing()(np.ones(shape), reporting)

    assert bool(reporting.reports) == is_reported
