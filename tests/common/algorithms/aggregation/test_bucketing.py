import numpy as np
import pytest
from support.expected_errors import raises
from support.samples import context, fresh_rng

from comlad.algorithms.aggregation import Aggregation, TrimmedMean
from comlad.algorithms.aggregation._preaggregators import Bucketing


@pytest.mark.parametrize(("n", "size"), [(6, 2), (7, 2), (7, 3), (5, 5), (5, 9), (100, 4)])
def test_averages_groups_in_random_order(n: int, size: int) -> None:
    vectors = fresh_rng(n).normal(0, 1, (n, 3))

    means = Bucketing(size)(vectors, context(0, seed=4))

    drawn = vectors[fresh_rng(4).permutation(n)]
    buckets = [drawn[start : start + size] for start in range(0, n, size)]
    assert means == pytest.approx(np.array([bucket.mean(axis=0) for bucket in buckets]))


def test_averages_fewer_vectors_in_the_last_bucket() -> None:
    # The authors' code divides the last sum by s, too.
    vectors = np.ones((7, 2))

    assert (Bucketing(3)(vectors, context(0)) == 1).all()


def test_groups_differently_with_other_draws() -> None:
    vectors = np.diag([1.0, 2, 4, 8])

    partners = set()
    for seed in range(60):
        for mean in Bucketing(2)(vectors, context(0, seed)):
            partners.add(float(2 * mean.sum()))

    assert partners == {3.0, 5.0, 9.0, 6.0, 10.0, 12.0}


def test_keeps_the_order_in_buckets_of_one() -> None:
    vectors = fresh_rng().normal(0, 1, (5, 3))

    assert Bucketing(1)(vectors, context(1)).tobytes() == vectors.tobytes()


@pytest.mark.parametrize(
    ("size", "n", "f", "after"),
    [(2, 10, 2, (5, 2)), (3, 10, 1, (4, 1)), (2, 9, 7, (5, 5)), (1, 9, 4, (9, 4))],
)
def test_counts_a_bucket_for_each_byzantine_vector(
    size: int, n: int, f: int, after: tuple[int, int]
) -> None:
    assert Bucketing(size).output_counts(n, f) == after


@pytest.mark.parametrize(("size", "n", "f"), [(2, 8, 2), (3, 12, 2), (2, 0, 0), (5, 5, 1)])
def test_refuses_if_half_of_the_buckets_may_be_byzantine(size: int, n: int, f: int) -> None:
    assert f"size = {size}" in (Bucketing(size).shortfall(n, f) or "")


def test_refuses_empty_buckets() -> None:
    with raises("invalid-value", "size"):
        Bucketing(0)


def test_gives_the_aggregator_the_number_of_byzantine_buckets() -> None:
    # Trimming drops the Byzantine vectors, whichever buckets they are in.
    vectors = np.vstack([np.ones((8, 2)), np.full((2, 2), 1e9)])

    for seed in range(20):
        aggregate = Aggregation(TrimmedMean(), (Bucketing(2),))(vectors, context(2, seed))
        assert aggregate.tolist() == [1, 1]
