"""The contract of every aggregator and pre-aggregator."""

from typing import Any

import numpy as np
import pytest
from numpy.testing import assert_allclose  # for long vectors; approx compares in a Python loop
from support.expected_errors import raises
from support.overrides import with_assignments
from support.rule_samples import apply, random_vectors
from support.rule_tables import PREAGGREGATIONS, RULES
from support.samples import context, fresh_rng, name_of

from comlad.algorithms.aggregation import AGGREGATORS, PREAGGREGATORS, Aggregation, Context
from comlad.algorithms.aggregation._blocks import WIDE_BLOCK_COLUMNS

# Values of n and f that a component does not support.
IMPOSSIBLE: list[tuple[dict[str, Any], int, int]] = [
    ({"kind": "mean"}, 0, 0),
    ({"kind": "mean-of-senders"}, 0, 0),
    ({"kind": "trimmed-mean"}, 4, 2),
    ({"kind": "trimmed-mean", "trim": 3}, 6, 0),
    ({"kind": "trimmed-mean", "trim": 0.25}, 0, 0),
    ({"kind": "median"}, 4, 2),
    ({"kind": "majority-vote"}, 4, 2),
    ({"kind": "meamed"}, 4, 2),
    ({"kind": "phocas"}, 4, 2),
    ({"kind": "geometric-median"}, 4, 2),
    ({"kind": "krum"}, 6, 2),
    ({"kind": "krum", "neighbors": "n-f-1"}, 4, 2),
    ({"kind": "multi-krum"}, 6, 2),
    ({"kind": "bulyan"}, 10, 2),
    ({"kind": "mda"}, 4, 2),
    ({"kind": "mda"}, 200, 51),
    ({"kind": "smea"}, 4, 2),
    ({"kind": "smea"}, 100, 20),
    ({"kind": "monna", "trusted": 0}, 4, 2),
    ({"kind": "fltrust", "trusted": 0}, 0, 0),
    ({"kind": "history-filter"}, 4, 2),
    ({"kind": "validated-weights"}, 4, 2),
    ({"kind": "faba"}, 4, 2),
    ({"kind": "caf"}, 4, 2),
    ({"kind": "caf"}, 4, -1),
    ({"kind": "centered-clipping"}, 4, 2),
    ({"kind": "maximum-correntropy"}, 4, 2),
    ({"kind": "norm-thresholding"}, 3, 3),
    ({"kind": "norm-thresholding", "beta": 0.2}, 0, 0),
    ({"kind": "bucketing"}, 8, 2),
    ({"kind": "clipping", "limit": 1.0}, 0, 0),
    ({"kind": "arc"}, 4, 2),
    ({"kind": "nnm"}, 3, 3),
    ({"kind": "nnm"}, 3, -1),
]

# Rules that compare each vector with several others.
COMPARING = {"krum", "multi-krum", "bulyan"}

TWO_BLOCKS = random_vectors(dimension=2 * WIDE_BLOCK_COLUMNS + 3)
TWO_BLOCKS.flags.writeable = False


def as_counted(table: dict[str, Any], values: Any) -> Any:
    """The values, or their signs if the rule is a vote."""
    return np.sign(values) if Aggregation.from_table(table).is_plain_vote else values


def test_has_a_sample_of_every_kind() -> None:
    needs_server = {"history-filter", "validated-weights"}  # these have their own tests
    assert {table["kind"] for table in RULES} == AGGREGATORS.builtin.keys() - needs_server
    assert {table["kind"] for table in PREAGGREGATIONS} == set(PREAGGREGATORS.builtin)
    assert {table["kind"] for table, *_ in IMPOSSIBLE} == {
        *AGGREGATORS.builtin,
        *PREAGGREGATORS.builtin,
    }


@pytest.mark.parametrize(("table", "n", "f"), IMPOSSIBLE)
def test_refuses_impossible_n_and_f(table: dict[str, Any], n: int, f: int) -> None:
    family = AGGREGATORS if table["kind"] in AGGREGATORS.builtin else PREAGGREGATORS
    component = family.read(table)

    with raises("too-few-replies") as caught:
        component(np.ones((n, 3)), context(f))

    assert str(caught.value) == component.shortfall(n, f)


# The smallest n as (a, b) for a × f + b, unless it is an honest majority of 2f + 1.
SMALLEST_N = {
    "mean": (0, 1),
    "mean-of-senders": (0, 1),
    "fltrust": (0, 1),
    "clipping": (0, 1),
    "norm-thresholding": (1, 1),
    "nnm": (1, 1),
    "krum": (2, 3),
    "multi-krum": (2, 3),
    "bucketing": (4, 1),  # 2f + 1 buckets of two vectors, of which the last one may be short
    "bulyan": (4, 3),
}


@pytest.mark.parametrize("kind", [*AGGREGATORS.builtin, *PREAGGREGATORS.builtin])
def test_needs_exactly_its_smallest_n(kind: str) -> None:
    family = AGGREGATORS if kind in AGGREGATORS.builtin else PREAGGREGATORS
    component = family.read(next(table for table, *_ in IMPOSSIBLE if table["kind"] == kind))
    factor, offset = SMALLEST_N.get(kind, (2, 1))

    for f in (1, 2, 3):
        n = factor * f + offset
        assert component.shortfall(n, f) is None
        assert component.shortfall(n - 1, f) is not None


@pytest.mark.parametrize("table", RULES, ids=name_of)
class TestEveryAggregator:
    def test_returns_the_common_vector_if_all_are_equal(self, table: dict[str, Any]) -> None:
        for dimension in (1, 50):
            vector = fresh_rng().normal(0, 10, dimension)

            aggregate = apply(AGGREGATORS.read(table), np.tile(vector, (11, 1)), 2)

            assert_allclose(aggregate, as_counted(table, vector), rtol=1e-15)
            assert aggregate.dtype == np.float64

    def test_repeats_a_result_within_the_range_of_the_vectors_in_any_order(
        self, table: dict[str, Any]
    ) -> None:
        rule = AGGREGATORS.read(table)
        vectors = random_vectors()
        vectors.flags.writeable = False
        order = fresh_rng().permutation(len(vectors))

        aggregate = apply(rule, vectors, 2)

        assert aggregate.tobytes() == apply(rule, vectors, 2).tobytes()
        assert (as_counted(table, vectors).min(axis=0) <= aggregate).all()
        assert (aggregate <= as_counted(table, vectors).max(axis=0)).all()
        if table["kind"] != "bulyan":  # which breaks the tie between the two nearest vectors
            shuffled = rule(vectors[order], Context(2, fresh_rng(), devices=tuple(order)))
            assert shuffled == pytest.approx(aggregate, rel=1e-12)

    def test_gives_the_same_for_float32_but_for_rounding(self, table: dict[str, Any]) -> None:
        rule = AGGREGATORS.read(table)

        for vectors in (random_vectors(), TWO_BLOCKS):
            single = vectors.astype(np.float32)
            single.flags.writeable = False

            aggregate = apply(rule, single, 2)

            assert aggregate.dtype == np.float64
            assert_allclose(aggregate, apply(rule, vectors, 2), rtol=0, atol=1e-5)

    def test_returns_a_single_vector(self, table: dict[str, Any]) -> None:
        if table["kind"] in COMPARING:
            return
        zeros = [f"{key}=0" for key in ("trim", "trusted") if key in table]
        rule = AGGREGATORS.read(with_assignments(table, zeros))

        expected = as_counted(table, random_vectors(1)[0])
        assert apply(rule, random_vectors(1), 0) == pytest.approx(expected)


@pytest.mark.parametrize("table", PREAGGREGATIONS, ids=name_of)
class TestEveryPreAggregator:
    def test_returns_the_common_vector_if_all_are_equal(self, table: dict[str, Any]) -> None:
        vector = fresh_rng().normal(0, 10, 7)

        vectors = PREAGGREGATORS.read(table)(np.tile(vector, (9, 1)), context(2))

        assert vectors.dtype == np.float64
        for row in vectors:
            assert row == pytest.approx(vector, rel=1e-15)

    def test_does_not_depend_on_the_order_of_the_vectors(self, table: dict[str, Any]) -> None:
        if table["kind"] == "bucketing":
            return  # groups rows at random
        preaggregator = PREAGGREGATORS.read(table)
        vectors = random_vectors()
        order = fresh_rng().permutation(len(vectors))

        shuffled = preaggregator(vectors[order], context(2))

        mixed = preaggregator(vectors, context(2))
        assert np.sort(shuffled, axis=0) == pytest.approx(np.sort(mixed, axis=0), rel=1e-12)

    def test_repeats_itself_and_does_not_change_the_vectors(self, table: dict[str, Any]) -> None:
        preaggregator = PREAGGREGATORS.read(table)
        vectors = random_vectors(30, 1500)
        vectors.flags.writeable = False

        first, second = (preaggregator(vectors, context(2)) for _ in range(2))

        assert first.tobytes() == second.tobytes()
        assert vectors.tobytes() == random_vectors(30, 1500).tobytes()

    def test_gives_float32_for_float32(self, table: dict[str, Any]) -> None:
        preaggregator = PREAGGREGATORS.read(table)
        vectors = random_vectors(30, 1500)

        mixed = preaggregator(vectors.astype(np.float32), context(2))

        assert mixed.dtype == np.float32
        assert_allclose(mixed, preaggregator(vectors, context(2)), rtol=0, atol=1e-5)

    def test_gives_the_same_to_an_aggregator_by_blocks(self, table: dict[str, Any]) -> None:
        preaggregator = PREAGGREGATORS.read(table)
        mixed = preaggregator(TWO_BLOCKS, context(2))
        f = preaggregator.output_counts(len(TWO_BLOCKS), 2)[1]

        for rule in ("trimmed-mean", "meamed"):
            aggregate = apply(
                Aggregation.from_table({"kind": rule, "before": [table]}), TWO_BLOCKS, 2
            )

            assert_allclose(
                aggregate, AGGREGATORS.read({"kind": rule})(mixed, context(f)), rtol=1e-6
            )


def test_every_component_is_read_back_as_written() -> None:
    for component in map(AGGREGATORS.read, RULES):
        assert AGGREGATORS.read(AGGREGATORS.write(component)) == component
    for stage in map(PREAGGREGATORS.read, PREAGGREGATIONS):
        assert PREAGGREGATORS.read(PREAGGREGATORS.write(stage)) == stage


@pytest.mark.parametrize(
    "table", [{"kind": "trimmed-mean"}, {"kind": "monna", "trusted": 1}], ids=name_of
)
def test_no_aggregator_is_given_vectors_that_are_not_finite(table: dict[str, Any]) -> None:
    rule = AGGREGATORS.read(table)
    bad = np.array([[np.nan] * 5, [1, 2, np.inf, 4, 5], [-np.inf, np.nan, 0, 0, 0]])
    vectors = np.vstack([bad[:1], random_vectors(6), bad[1:], random_vectors()[6:]])

    aggregate = apply(Aggregation(rule), vectors, 4)

    # Each of the three counts as one of the four Byzantine vectors.
    kept = Context(1, fresh_rng(), devices=(1, 2, 3, 4, 5, 6, 9, 10, 11, 12, 13))
    assert aggregate.tobytes() == rule(random_vectors(), kept).tobytes()
