"""Norms, distances and inner products that stay accurate if Byzantine vectors are huge.

The n vectors x_i, of dimension Q, are the rows of a matrix. Many aggregators return a weighted sum
of the rows. They find its coefficients from the n×n Gram matrix of inner products, so only two
passes read all n×Q values. For many short vectors (`is_tall`), the n×n matrices are stored in
factored form, or computed in blocks of rows.

The vectors are *clustered* if a majority of them are much closer to each other than to the origin.
Their distances would then be lost to rounding, so they are centered first.

The argument `weights` is the sample count of each row, shape (n,), or None for equal weights. A
majority means more than half of the total weight.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass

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
# Up to this many vectors, n×n matrices are small, and are always computed whole.
MAX_DENSE_GRAM_ROWS = 1000
# The number of rows in a block. Matrix products with fewer rows are slower.
_BLOCK_ROWS = 192
# `FactoredGram.blocks` can save half of its products by storing up to n²/4 entries. It does so only
# up to this ratio n/Q, at which those entries take 2.5 times the memory of the n×Q vectors.
_MAX_RATIO_FOR_SYMMETRY = 10


@dataclass(frozen=True, slots=True, eq=False)
class FactoredGram:
    """The Gram matrix Y Yᵀ, stored as its factor Y.

    Multiplying it with a vector never builds the n×n matrix, but `np.asarray` does.

    Args:
        factor: Y, the vectors after any centering, shape (n, Q).
        squared_norms: The squared norm of each row of Y, shape (n,).
    """

    factor: Floats
    squared_norms: Floats

    __array_ufunc__ = None  # makes `array @ self` call __rmatmul__

    def diagonal(self) -> Floats:
        return self.squared_norms

    def __array__(self, dtype: None = None, copy: bool | None = None) -> Floats:
        return self.factor @ self.factor.T  # type: ignore[no-any-return]

    def __matmul__(self, vector: Floats) -> Floats:
        return self.factor @ (vector @ self.factor)  # type: ignore[no-any-return]

    __rmatmul__ = __matmul__

    def blocks(self) -> Iterator[tuple[slice, Floats]]:
        """Yield the Gram matrix in blocks of shape (m, n), each with its slice of rows.

        An entry that overflows is infinite or NaN.
        """
        factor = self.factor
        n, dimension = factor.shape
        # The matrix is symmetric, so the entries left of a block's diagonal are the transposes of
        # entries that earlier blocks have computed. Reusing them saves half of the products.
        uses_symmetry = n <= _MAX_RATIO_FOR_SYMMETRY * dimension
        # Maps the first row of each remaining block to the parts of it that are already known.
        left_parts: dict[int, list[Floats]] = {start: [] for start in range(0, n, _BLOCK_ROWS)}

        for start in range(0, n, _BLOCK_ROWS):
            rows = slice(start, start + _BLOCK_ROWS)
            first_column = start if uses_symmetry else 0
            with np.errstate(over="ignore", invalid="ignore"):
                block = factor[rows] @ factor[first_column:].T
            if uses_symmetry:
                block = np.hstack([*left_parts.pop(start), block])
                for later_start, parts in left_parts.items():
                    later_rows = slice(later_start, later_start + _BLOCK_ROWS)
                    # Copy the part, because the caller may overwrite the block.
                    parts.append(block[:, later_rows].T.copy())
            yield rows, block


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
) -> tuple[NDArray[np.intp], Floats | FactoredGram]:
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
    gram = _gram(vectors, weights)
    is_in_range = gram.diagonal() < _LARGEST_SQUARE
    if order is None:
        rows = np.flatnonzero(is_in_range)
    else:
        keeps_position = is_in_range[order]
        rows = order[keeps_position]

    weight_in_range = total_weight(select_weights(weights, rows), len(rows))
    if weight_in_range <= total_weight(weights, len(vectors)) // 2:
        raise NormOverflowError("the squared norms of at least half of the vectors overflow")

    if isinstance(gram, FactoredGram):
        return rows, FactoredGram(gram.factor[rows], gram.squared_norms[rows])
    return rows, gram[np.ix_(rows, rows)]


class NormOverflowError(ConfigError):
    """The distances between vectors cannot be computed, because most of their norms overflow."""

    code: ErrorCode = "not-finite"


def squared_distances(vectors: Matrix, weights: Weights | None = None) -> Floats:
    """‖x_i − x_j‖², shape (n, n): symmetric, zero on the diagonal, and infinite on overflow.

    The rounding error is about 1e-16 times the squared norms.
    """
    gram = inner_products(vectors, weights)
    return _distances(gram, gram.diagonal().copy(), slice(0, len(gram)))


def distance_blocks(
    vectors: Matrix, weights: Weights | None = None, *, for_ranking_only: bool = False
) -> Iterator[tuple[slice, Floats]]:
    """Yield the matrix `squared_distances` in blocks, so that it need not fit in memory.

    Args:
        vectors: The matrix, shape (n, Q).
        weights: The sample count of each row, or None.
        for_ranking_only: If true, the entries of a row need not be the distances. They only
            sort in the same order, with the diagonal entry first.

    Yields:
        A slice of m consecutive rows, and their entries, shape (m, n).
    """
    n = len(vectors)
    gram = _gram(vectors, weights)
    squared_norms = gram.diagonal().copy()
    can_omit_row_norm = for_ranking_only and max(squared_norms.tolist()) < _LARGEST_SQUARE
    blocks = gram.blocks() if isinstance(gram, FactoredGram) else [(slice(0, n), gram)]

    for rows, block in blocks:
        # ‖x_i‖² is the same throughout row i, so ‖x_j‖² − 2 ⟨x_i, x_j⟩ has the same order.
        if can_omit_row_norm:
            distances = np.multiply(block, -2, out=block)
            distances += squared_norms
        else:
            distances = _distances(block, squared_norms, rows)
        if for_ranking_only:
            _fill_diagonal(distances, rows, n, -np.inf)
        yield rows, distances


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


def squared_distances_to_mean(gram: Floats | FactoredGram, coefficients: Floats) -> Floats:
    """Compute ‖x_i − Σ a_j x_j‖² for all i, shape (n,), for coefficients a_j that sum to 1."""
    products_with_mean = gram @ coefficients
    squares: Floats = gram.diagonal() - 2 * products_with_mean + coefficients @ products_with_mean
    return np.maximum(squares, 0)


def norms(vectors: Matrix) -> Floats:
    """‖x_i‖₂ of all rows, shape (n,); accurate even if the squared_norms overflow or underflow."""
    with np.errstate(over="ignore", under="ignore"):
        if isinstance(vectors, Rows):
            width = _block_columns(vectors)
            starts = range(0, vectors.shape[1], width)
            block_norms = [norms(vectors[:, start : start + width]) for start in starts]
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


def _gram(vectors: Matrix, weights: Weights | None) -> Floats | FactoredGram:
    """The Gram matrix, which is factored if the vectors form a tall matrix."""
    if is_tall(vectors):
        return _factored_gram(vectors, weights)
    return inner_products(vectors, weights)


def _factored_gram(vectors: Matrix, weights: Weights | None) -> FactoredGram:
    """Like `inner_products`, but clustered vectors are centered on their coordinate-wise median.

    Finding the central row would take all n² distances. The median is robust too, and it equals
    any vector that a majority shares.
    """
    factor = np.ascontiguousarray(vectors[:, :], np.float64)
    with np.errstate(over="ignore", invalid="ignore"):
        median, squares_to_median = median_and_squared_distances(vectors, weights)
        half = total_weight(weights, len(vectors)) // 2
        squared_radius = order_statistic(squares_to_median, weights, half)
        if squared_radius <= _CLUSTER_THRESHOLD * (median @ median):
            return FactoredGram(factor - median, squares_to_median)
        return FactoredGram(factor, np.einsum("ij,ij->i", factor, factor))


def _distances(block: Floats, squared_norms: Floats, rows: slice) -> Floats:
    """Compute squared distances from rows of the Gram matrix, which are overwritten."""
    with np.errstate(over="ignore", invalid="ignore"):
        distances: Floats = squared_norms[rows, None] + squared_norms
        distances -= np.multiply(block, 2, out=block)  # exactly 2 ⟨x_i, x_j⟩
        if not distances.min() >= 0:  # negative or NaN
            np.maximum(distances, 0, out=distances)  # keeps NaN
        if not np.isfinite(squared_norms).all():
            distances[np.isnan(distances)] = np.inf
    _fill_diagonal(distances, rows, len(squared_norms), 0)
    return distances


def _fill_diagonal(block: Floats, rows: slice, n: int, value: float) -> None:
    """Set the entries of a block that lie on the diagonal of the whole n×n matrix.

    The block holds the given `rows` of that matrix. It must be C-contiguous, because `reshape`
    would otherwise return a copy.
    """
    # In the flattened block, each diagonal entry comes n + 1 places after the previous one.
    block.reshape(-1)[rows.start :: n + 1] = value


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
    width = _block_columns(vectors) if len(vectors) <= MAX_DENSE_GRAM_ROWS else len(vectors)
    return sum_over_blocks(products, vectors, width)


def _block_columns(vectors: Matrix) -> int:
    """Return the number of columns for which a block has about `_BLOCK_VALUES` values."""
    return max(_BLOCK_VALUES // len(vectors), 1)


def is_tall(vectors: Matrix) -> bool:
    """Return True for many short vectors: n exceeds `MAX_DENSE_GRAM_ROWS`, and n ≥ 2Q."""
    return len(vectors) > MAX_DENSE_GRAM_ROWS and len(vectors) >= 2 * vectors.shape[1]
