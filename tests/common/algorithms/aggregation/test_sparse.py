"""Rules on sparse vectors, against the same aggregators on the dense matrix."""

from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from hypothesis.extra import numpy as arrays
from numpy.typing import NDArray
from support.samples import context, fresh_rng, name_of, repeatable

from comlad.algorithms.aggregation import AGGREGATORS, Context, MeanOfSenders, SparseAggregator

pytestmark = pytest.mark.central

RULES: list[dict[str, Any]] = [
    {"kind": "mean"},
    {"kind": "mean-of-senders"},
    {"kind": "median"},
    {"kind": "trimmed-mean"},
    {"kind": "trimmed-mean", "trim": 0},
    {"kind": "trimmed-mean", "trim": 0.1},
    {"kind": "trimmed-mean", "trim": 0.4},
]

# Few different values, so that many are equal. SINGLES are exact in float32.
SINGLES = st.sampled_from([0.0, 0.0, -0.0, 1, -1, 2, -2, 0.5, -7, 2.0**-149, -(2.0**120)])
DOUBLES = st.floats(-1e100, 1e100, allow_subnormal=True)
MATRICES = st.one_of(
    [
        arrays.arrays(np.float64, st.tuples(st.integers(1, 12), st.integers(1, 9)), elements=values)
        for values in (SINGLES, SINGLES | st.sampled_from([0.1, -0.1, 1e39]), SINGLES | DOUBLES)
    ]
)


def without_zeros(vectors: NDArray[np.float64]) -> tuple[NDArray[np.int64], NDArray[np.float64]]:
    """The indices and values of all vectors, one vector after the other."""
    rows, columns = np.nonzero(vectors)
    return columns, vectors[rows, columns]


def aggregate_sparse(
    table: dict[str, Any],
    indices: NDArray[np.int64],
    values: NDArray[np.float64],
    shape: tuple[int, int],
    f: int = 0,
) -> NDArray[np.float64]:
    rule = AGGREGATORS.read(table)
    assert isinstance(rule, SparseAggregator)
    return rule.aggregate_sparse(indices, values, *shape, context(f))


def test_has_a_sample_of_every_sparse_aggregator() -> None:
    kinds = {
        kind for kind, rule in AGGREGATORS.builtin.items() if hasattr(rule, "aggregate_sparse")
    }

    assert {rule["kind"] for rule in RULES} == kinds


@pytest.mark.parametrize("table", RULES, ids=name_of)
class TestEverySparseAggregator:
    @pytest.mark.long
    @repeatable
    @given(vectors=MATRICES)
    def test_agrees_with_the_dense_aggregator(self, table: dict[str, Any], vectors: Any) -> None:
        f = (len(vectors) - 1) // 3

        sparse = aggregate_sparse(table, *without_zeros(vectors), vectors.shape, f)

        dense = AGGREGATORS.read(table)(vectors, context(f))
        # Relative to the largest value of the column, as values may cancel.
        scale = np.abs(vectors).max(axis=0)
        assert (np.abs(sparse - dense) <= 1e-12 * scale).all()

    @pytest.mark.parametrize(
        ("density", "dtype"), [(0.01, np.float64), (0.3, np.float32), (1.0, np.float64)]
    )
    def test_agrees_with_the_dense_aggregator_on_many_vectors(
        self, table: dict[str, Any], density: float, dtype: type[np.floating[Any]]
    ) -> None:
        n = 301
        rng = fresh_rng()
        vectors = rng.standard_t(2, (n, 60)).astype(dtype).astype(np.float64)
        vectors[rng.random(vectors.shape) > density] = 0

        sparse = aggregate_sparse(table, *without_zeros(vectors), vectors.shape, n // 5)

        dense = AGGREGATORS.read(table)(vectors, context(n // 5))
        np.testing.assert_allclose(sparse, dense, rtol=1e-12, atol=1e-13)

    def test_accepts_explicit_zeros(self, table: dict[str, Any]) -> None:
        vectors = fresh_rng().integers(-1, 2, (12, 7)).astype(float)
        indices = np.tile(np.arange(7), 12)

        sparse = aggregate_sparse(table, indices, vectors.ravel(), vectors.shape, 3)

        dense = AGGREGATORS.read(table)(vectors, context(3))
        assert sparse == pytest.approx(dense, rel=1e-15)

    def test_accepts_vectors_without_values(self, table: dict[str, Any]) -> None:
        indices = np.array([], np.int64)

        aggregate = aggregate_sparse(table, indices, np.array([]), (5, 4))

        assert aggregate.tolist() == [0, 0, 0, 0]
        assert aggregate.dtype == np.float64

    @pytest.mark.parametrize("dtype", [np.float32, np.float64])
    def test_does_not_depend_on_the_order_of_the_vectors(
        self, table: dict[str, Any], dtype: type[np.floating[Any]]
    ) -> None:
        vectors = fresh_rng().normal(0, 1, (20, 50)).astype(dtype).astype(np.float64)
        vectors[:, ::2] = 0

        results = {
            aggregate_sparse(
                table, *without_zeros(fresh_rng(seed).permutation(vectors)), vectors.shape, 4
            ).tobytes()
            for seed in range(5)
        }

        assert len(results) == 1 or table["kind"].startswith("mean")  # which add in their order

    def test_does_not_change_its_input(self, table: dict[str, Any]) -> None:
        indices, values = without_zeros(fresh_rng().normal(0, 1, (9, 5)))
        copies = indices.copy(), values.copy()
        indices.flags.writeable = values.flags.writeable = False

        aggregate_sparse(table, indices, values, (9, 5), 2)

        assert (indices.tobytes(), values.tobytes()) == tuple(copy.tobytes() for copy in copies)


def test_trims_values_of_both_signs() -> None:
    # Sorted: −3 −2 0 0 0 4 5.
    indices = np.zeros(4, np.int64)
    values = np.array([5.0, -2, 4, -3])

    def trimmed(trim: int) -> float:
        return float(
            aggregate_sparse({"kind": "trimmed-mean", "trim": trim}, indices, values, (7, 1))[0]
        )

    assert [trimmed(b) * (7 - 2 * b) for b in range(4)] == pytest.approx([4, 2, 0, 0])


def test_mean_of_senders_leaves_out_zeros() -> None:
    vectors = np.array([[2.0, 0, 0], [6, 3, 0], [0, 0, 0]])
    weighted = Context(0, np.random.default_rng(0), weights=np.array([1, 3, 3, 9]))

    sparse = MeanOfSenders().aggregate_sparse(
        np.array([0, 0, 1, 1]), np.array([2.0, 6, 3, 0]), 13, 3, weighted
    )

    assert MeanOfSenders()(vectors, context(0)).tolist() == [4, 3, 0]
    assert sparse.tolist() == [5, 3, 0]
