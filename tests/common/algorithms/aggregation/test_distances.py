import numpy as np
import pytest
from support.expected_errors import raises
from support.samples import fresh_rng

from comlad.algorithms.aggregation import Rows
from comlad.algorithms.aggregation._distances import (
    _products,
    finite_gram,
    inner_products,
    squared_distances_to,
    squared_distances_to_mean,
)


@pytest.mark.parametrize(
    ("n", "dimension", "offset"), [(1, 1, 0.0), (2, 5, 1e6), (7, 20_000, 0.0), (100, 6_000, 1e6)]
)
def test_inner_products_are_about_one_point(n: int, dimension: int, offset: float) -> None:
    around = fresh_rng(n).normal(0, 1, (n, dimension))

    gram = inner_products(offset + around)

    apart = gram - gram[:1] - gram[:, :1] + gram[0, 0]  # about the first vector
    from_first = around - around[0]
    np.testing.assert_allclose(apart, from_first @ from_first.T, rtol=1e-9, atol=1e-9 * dimension)
    assert (gram == gram.T).all()


def test_inner_products_of_a_majority_of_equal_vectors_are_zero() -> None:
    vector = fresh_rng().normal(1, 1, 5000)
    vectors = np.vstack([np.tile(vector, (5, 1)), fresh_rng(1).normal(0, 1, (4, 5000))])

    assert not inner_products(vectors)[:5, :].any()


def test_inner_products_are_accurate_beside_a_huge_vector() -> None:
    honest = 1e5 + fresh_rng().normal(0, 1, (5, 40))

    gram = inner_products(np.vstack([np.full((1, 40), 1e30), honest]))[1:, 1:]

    norms = gram.diagonal()
    squares = ((honest[:, None] - honest) ** 2).sum(axis=2)
    assert norms[:, None] + norms - 2 * gram == pytest.approx(squares, rel=1e-10, abs=1e-12)


def test_finds_rows_whose_squared_norm_overflows() -> None:
    vectors = np.array([[1.0, 2], [1e200, 0], [1e149, 0], [0, 1e151], [3, 4]])

    assert finite_gram(vectors)[0].tolist() == [0, 2, 4]


def test_keeps_huge_rows_that_are_equal() -> None:
    rows, gram = finite_gram(1e200 * np.ones((3, 2)))

    assert rows.tolist() == [0, 1, 2]
    assert not np.asarray(gram).any()


def test_refuses_vectors_half_of_which_overflow() -> None:
    vectors = fresh_rng().normal(0, 1, (4, 3)) * np.array([[1], [1e200], [1], [1e200]])

    with raises("not-finite"):
        finite_gram(vectors)


@pytest.mark.parametrize(("n", "dimension"), [(1, 1), (16, 3), (17, 16_384), (25, 12_000)])
def test_squared_distances_agree_with_numpy(n: int, dimension: int) -> None:
    vectors = fresh_rng(n).normal(5, 1, (n, dimension))
    point = fresh_rng(1).normal(5, 1, dimension)

    squares = squared_distances_to(vectors, point)

    assert squares == pytest.approx(((vectors - point) ** 2).sum(axis=1), rel=1e-12)


def test_squared_distances_that_overflow_are_infinite() -> None:
    huge = np.finfo(np.float64).max
    vectors = np.array([[huge, 0], [-huge, 1], [1e200, 0], [1, 1]])

    assert squared_distances_to(vectors, np.array([huge, 1])).tolist() == [
        0 + 1,
        np.inf,
        np.inf,
        np.inf,
    ]
    assert squared_distances_to(vectors, np.zeros(2)).tolist() == [np.inf, np.inf, np.inf, 2]


def test_squared_distances_to_a_mean_follow_from_inner_products() -> None:
    vectors = 100 + fresh_rng().normal(0, 1, (6, 30))
    weights = fresh_rng(1).dirichlet(np.ones(6))

    squares = squared_distances_to_mean(inner_products(vectors), weights)

    # Inner products of about 3e5 cancel, and each has up to 30 rounding errors.
    tolerance = 4 * 30 * np.finfo(float).eps * 3e5
    expected = ((vectors - weights @ vectors) ** 2).sum(axis=1)
    assert squares == pytest.approx(expected, abs=tolerance)


@pytest.mark.parametrize(
    ("n", "dimension"), [(1, 100), (2, 90_001), (13, 1024), (33, 100), (33, 33_001)]
)
def test_rows_have_the_products_and_distances_of_their_matrix(n: int, dimension: int) -> None:
    matrix = fresh_rng(n).normal(0, 1, (n, dimension)).astype(np.float32)
    matrix[-1] *= 1e30  # its squares overflow in float32
    rows = Rows([(None, row) for row in matrix], dimension, matrix.dtype)
    point = np.ones(dimension)

    gram = inner_products(rows)
    squares = squared_distances_to(rows, point)

    assert (gram == gram.T).all()
    np.testing.assert_allclose(gram, inner_products(matrix), rtol=1e-9)
    np.testing.assert_allclose(squares, squared_distances_to(matrix, point), rtol=1e-12)


def test_no_row_is_rounded_unlike_the_others() -> None:
    vector = fresh_rng().normal(0, 1, 2**18).astype(np.float32)
    rows = Rows([(None, sign * vector) for sign in (1, -1, 1, -1)], len(vector), vector.dtype)

    assert len(set(np.abs(_products(rows)).flat)) == 1
