"""Norms, distances and inner products that stay accurate if Byzantine vectors are huge.

The n vectors x_i, of dimension Q, are the rows of a matrix. Many aggregators return a weighted sum
of the rows. They find its coefficients from the n×n Gram matrix of inner products, so only two
passes read all n×Q values.

The vectors are *clustered* if a majority of them are much closer to each other than to the origin.
Their distances would then be lost to rounding, so they are centered first.

The argument `weights` is the sample count of each row, shape (n,), or None for equal weights. A
majority means more than half of the total weight.
"""

from collections.abc import Callable

import numpy as np
from numpy.typing import NDArray

from comlad.algorithms.aggregation._blocks import (
    Floats,
    Matrix,
    Rows,
    Vectors,
    map_column_blocks,
    sum_over_blocks,
)
from comlad.algorithms.aggregation._columns import trimmed_mean_reducer
from comlad.algorithms.aggregation._copies import (
    Weights,
    order_statistic,
    select_weights,
    total_weight,
)
from comlad.arrays.blocks import blocks
from comlad.errors import ConfigError, ErrorCode

# Block sizes that keep temporary arrays in the cache.
_BLOCK_VALUES = 2**19
_BLOCK_COLUMNS = 2**14
# Vectors are clustered if their squared distances are below this fraction of their squared norms.
_CLUSTER_THRESHOLD = 1e-4
# The norms of clustered vectors differ by at most this factor. It is (1 + √t)/(1 − √t), rounded up,
# where t is `_CLUSTER_THRESHOLD`.
_CLUSTER_NORM_RATIO = 1.03
# Squared norms below this value may have lost digits to underflow.
_SMALLEST_SQUARE = 1e-280
# Sums and small multiples of squared norms up to this value do not overflow.
_LARGEST_SQUARE = 1e300
# With more rows than this, the Gram matrix is summed over square blocks.
_MAX_NARROW_BLOCK_ROWS = 1000


@np.errstate(over="ignore", invalid="ignore")
def inner_products(vectors: Matrix, weights: Weights | None = None) -> Floats:
    """Compute the Gram matrix ⟨x_i − c, x_j − c⟩, shape (n, n).

    The center c is 0 unless the vectors are clustered. In that case, c is the vector that
    `central_row` selects, and all vectors equal to c have products of exactly zero. An entry that
    overflows is infinite or NaN.
    """
    gram = _products(vectors)
    # The quick test counts rows, so it cannot rule out a cluster that has most of the weight.
    if weights is None and not _may_be_clustered(gram):
        return gram

    # Do not center on the mean: one huge Byzantine vector moves it so far that the differences
    # between honest vectors are lost to rounding.
    center, squared_radius = central_row(gram, weights)
    if squared_radius > _CLUSTER_THRESHOLD * gram[center, center]:
        return gram
    return _products(vectors, center=center)


def central_row(gram: Floats, weights: Weights | None = None) -> tuple[int, float]:
    """Find the smallest ball that is centered on a row and contains a majority of the rows.

    Returns:
        The index of the row at the center, and the squared radius of the ball.
    """
    half = total_weight(weights, len(gram)) // 2
    pair_distances = gram.diagonal() - 2 * gram + gram.diagonal()[:, None]
    pair_distances[np.isnan(pair_distances)] = np.inf
    squared_radii = order_statistic(pair_distances, weights, half)
    row = int(np.argmin(squared_radii))
    return row, max(float(squared_radii[row]), 0)


def finite_gram(
    vectors: Matrix, weights: Weights | None = None, order: NDArray[np.intp] | None = None
) -> tuple[NDArray[np.intp], Floats]:
    """Compute the Gram matrix of the rows whose squared norms do not overflow.

    Args:
        vectors: The matrix, shape (n, Q).
        weights: The sample count of each row, or None.
        order: The permutation in which to return the rows (default: ascending).

    Returns:
        The indices of the m remaining rows, and their Gram matrix, shape (m, m).

    Raises:
        NormOverflowError: The squared norms of at least half of the rows overflow.
    """
    gram = inner_products(vectors, weights)
    is_in_range = gram.diagonal() < _LARGEST_SQUARE
    if order is None:
        rows = np.flatnonzero(is_in_range)
    else:
        keeps_position = is_in_range[order]
        rows = order[keeps_position]

    weight_in_range = total_weight(select_weights(weights, rows), len(rows))
    if weight_in_range <= total_weight(weights, len(vectors)) // 2:
        raise NormOverflowError("the squared norms of at least half of the vectors overflow")
    return rows, gram[np.ix_(rows, rows)]


class NormOverflowError(ConfigError):
    """The distances between vectors cannot be computed, because most of their norms overflow."""

    code: ErrorCode = "not-finite"


def squared_distances(vectors: Matrix, weights: Weights | None = None) -> Floats:
    """‖x_i − x_j‖², shape (n, n): symmetric, zero on the diagonal, and infinite on overflow.

    The rounding error is about 1e-16 times the squared norms.
    """
    return _distances(inner_products(vectors, weights))


def distance_order(vectors: Matrix, weights: Weights | None = None) -> Floats:
    """A matrix whose rows sort like those of `squared_distances`, with the diagonal entry first."""
    gram = inner_products(vectors, weights)
    squared_norms = gram.diagonal().copy()
    if max(squared_norms.tolist()) < _LARGEST_SQUARE:
        # ‖x_i‖² is the same throughout row i, so ‖x_j‖² − 2 ⟨x_i, x_j⟩ has the same order.
        keys: Floats = np.multiply(gram, -2, out=gram)
        keys += squared_norms
    else:
        keys = _distances(gram)
    np.fill_diagonal(keys, -np.inf)
    return keys


def median_and_squared_distances(vectors: Matrix, weights: Weights | None) -> tuple[Floats, Floats]:
    """The coordinate-wise median, shape (Q,), and the squared distances to it, shape (n,)."""
    trim = (total_weight(weights, len(vectors)) - 1) // 2
    median = map_column_blocks(trimmed_mean_reducer(trim, weights), vectors)
    return median, squared_distances_to(vectors, median)


def squared_distances_to(vectors: Matrix, point: Floats) -> Floats:
    """‖x_i − point‖² for all rows i, shape (n,); infinite on overflow."""

    def squares(columns: slice) -> Floats:
        return _squared_differences(vectors[:, columns], point[columns])

    return _sum_squares(squares, vectors)


def norms_and_distances_to(vectors: Matrix, point: Floats) -> tuple[Floats, Floats]:
    """‖x_i‖ and ‖x_i − point‖ for all rows i, in one pass; a distance is infinite on overflow."""

    def squares(columns: slice) -> Floats:
        return _squared_norms_and_distances(vectors[:, columns], point[columns])

    return _roots(_sum_squares(squares, vectors), vectors)


class RowMeter:
    """Measures the rows of a matrix while they are aggregated, which saves a pass over them."""

    def __init__(self, vectors: Matrix) -> None:
        self._vectors = vectors
        self._squares: dict[int, Floats] = {}  # by the block's first column

    def add(self, columns: slice, block: Vectors, aggregate: Vectors) -> None:
        """Measure a block of shape (n, w) against its aggregate, shape (w,), in any thread."""
        with np.errstate(over="ignore"):
            self._squares[columns.start] = _squared_norms_and_distances(block, aggregate)

    def norms_and_distances(self) -> tuple[Floats, Floats]:
        """Like `norms_and_distances_to` with the aggregate, once all blocks have been added."""
        # Float addition does not associate, so the order in which threads finish must not matter.
        ordered = [self._squares[start] for start in sorted(self._squares)]
        with np.errstate(over="ignore"):
            return _roots(np.sum(ordered, axis=0), self._vectors)


def _squared_norms_and_distances(block: Vectors, point: Vectors) -> Floats:
    squared_norms = np.einsum("ij,ij->i", block, block, dtype=np.float64)
    return np.array([squared_norms, _squared_differences(block, point)])


def _roots(squares: Floats, vectors: Matrix) -> tuple[Floats, Floats]:
    """The norms and the distances, given their squares, shape (2, n)."""
    row_norms, distances = np.sqrt(squares)
    if np.isinf(row_norms).any():
        row_norms = norms(vectors)
    return row_norms, distances


def _squared_differences(block: Vectors, point: Vectors) -> Floats:
    point = point.astype(np.float64, copy=False)
    differences = (row - point for row in block)
    return np.array([difference @ difference for difference in differences])


def _sum_squares(squares: Callable[[slice], Floats], vectors: Matrix) -> Floats:
    """Sum the squares that a function computes for each block of columns."""
    width = _BLOCK_COLUMNS
    if isinstance(vectors, Rows):  # each block of a lazy matrix is a copy, so keep it small
        width = max(_block_columns(vectors) // 2, 1)
    with np.errstate(over="ignore"):
        return sum_over_blocks(squares, vectors, width)


def squared_distances_to_mean(gram: Floats, coefficients: Floats) -> Floats:
    """Compute ‖x_i − Σ a_j x_j‖² for all i, shape (n,), for coefficients a_j that sum to 1."""
    products_with_mean = gram @ coefficients
    squares: Floats = gram.diagonal() - 2 * products_with_mean + coefficients @ products_with_mean
    return np.maximum(squares, 0)


def norms(vectors: Matrix) -> Floats:
    """‖x_i‖₂ of all rows, shape (n,); accurate even if the squared_norms overflow or underflow."""
    with np.errstate(over="ignore", under="ignore"):
        if isinstance(vectors, Rows):
            column_blocks = blocks(vectors.shape[1], _block_columns(vectors))
            block_norms = [norms(vectors[:, columns]) for columns in column_blocks]
            return np.asarray(np.hypot.reduce(block_norms))

        squared_norms = np.einsum("ij,ij->i", vectors, vectors, dtype=np.float64)
        result: Floats = np.sqrt(squared_norms)

        # Recompute the inaccurate rows after scaling them to a largest magnitude of 1.
        is_accurate = (squared_norms > _SMALLEST_SQUARE) & (squared_norms < np.inf)
        for row in np.flatnonzero(~is_accurate):
            largest = np.abs(vectors[row]).max(initial=0)
            if largest > 0:
                scaled = vectors[row].astype(np.float64) / largest
                result[row] = largest * np.sqrt(scaled @ scaled)
    return result


def _distances(gram: Floats) -> Floats:
    """Compute squared distances from a Gram matrix, which is overwritten."""
    squared_norms = gram.diagonal().copy()
    with np.errstate(over="ignore", invalid="ignore"):
        distances: Floats = squared_norms[:, None] + squared_norms
        distances -= np.multiply(gram, 2, out=gram)  # exactly 2 ⟨x_i, x_j⟩
        if not distances.min() >= 0:  # negative or NaN
            np.maximum(distances, 0, out=distances)  # keeps NaN
        if not np.isfinite(squared_norms).all():
            distances[np.isnan(distances)] = np.inf
    np.fill_diagonal(distances, 0)
    return distances


def _may_be_clustered(gram: Floats) -> bool:
    """Return True if a majority of the rows have nearly equal norms, which a cluster requires."""
    ascending = sorted(gram.diagonal().tolist())
    half = len(gram) // 2
    # Slide a window of half + 1 rows over the sorted squared norms.
    for smallest, largest in zip(ascending, ascending[half:], strict=False):
        are_far_apart = largest > _CLUSTER_NORM_RATIO**2 * smallest  # false for NaN
        if not are_far_apart:
            return True
    return False


def _products(vectors: Matrix, center: int | None = None) -> Floats:
    """The Gram matrix in float64, after subtracting the row `center` from all rows."""
    if center is None and vectors.dtype == np.float64 and not isinstance(vectors, Rows):
        return np.asarray(vectors @ vectors.T)

    def products(columns: slice) -> Floats:
        block = vectors[:, columns].astype(np.float64, copy=False)
        if center is not None:
            block = block - block[center]
        return np.asarray(np.dot(block, block.T))  # unlike @, it releases the GIL for few rows

    # Each block adds an n×n matrix to the sum, so blocks of many rows must be wide.
    width = _block_columns(vectors) if len(vectors) <= _MAX_NARROW_BLOCK_ROWS else len(vectors)
    return sum_over_blocks(products, vectors, width)


def _block_columns(vectors: Matrix) -> int:
    """Return the number of columns for which a block has about `_BLOCK_VALUES` values."""
    return max(_BLOCK_VALUES // len(vectors), 1)
