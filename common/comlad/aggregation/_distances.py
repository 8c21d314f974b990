"""Norms, distances and inner products that stay accurate if Byzantine vectors are huge.

An aggregator that returns a weighted sum Σ w_i x_i finds the weights from the n×n Gram matrix, so
only two passes read all n×Q values. With `weights`, "half of the rows" means half of the weight.
For many short vectors (`is_tall`), the n×n matrices are factored or computed in blocks of rows.
"""

from collections.abc import Iterator
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from comlad.aggregation._blocks import Floats, Matrix, Rows, by_columns, sum_over_blocks
from comlad.aggregation._columns import trimmed_mean_reducer
from comlad.aggregation._copies import Weights, of_rows, order_statistic, total_weight
from comlad.errors import ConfigError, ErrorCode

# Block sizes that keep temporary arrays in the cache.
_BLOCK_VALUES = 2**19
_BLOCK_COLUMNS = 2**14
# Below this ratio of squared distance to squared norm, inner products lose digits to rounding.
_CLOSE = 1e-4
# Within a cluster, norms differ by a factor of at most (1 + √_CLOSE)/(1 − √_CLOSE), rounded up.
_CLUSTER_NORM_RATIO = 1.03
# Squared norms below this value may have lost digits to underflow.
_SMALLEST_SQUARE = 1e-280
# Sums and small multiples of squared norms up to this value do not overflow.
_LARGEST_SQUARE = 1e300
# Up to this many vectors, n×n matrices are small, and are always computed whole.
MANY = 1000
# The number of rows in a block. Matrix products with fewer rows are slower.
_HEIGHT = 192
# Up to this ratio n/Q, the mirrored blocks (n²/4 values) take at most 2.5 times the factor's size.
_MIRRORED = 10


@dataclass(frozen=True, slots=True, eq=False)
class FactoredGram:
    """The Gram matrix Y Yᵀ, stored as its factor Y of shape (n, Q).

    `squares` holds the squared norms of the rows of Y. Products with a vector never build the n×n
    matrix; `np.asarray` does.
    """

    factor: Floats
    squares: Floats

    __array_ufunc__ = None  # makes `array @ self` call __rmatmul__

    def diagonal(self) -> Floats:
        return self.squares

    def __array__(self, dtype: None = None, copy: bool | None = None) -> Floats:
        return self.factor @ self.factor.T

    def __matmul__(self, vector: Floats) -> Floats:
        return self.factor @ (vector @ self.factor)

    __rmatmul__ = __matmul__

    def blocks(self) -> Iterator[tuple[slice, Floats]]:
        """Yield consecutive rows and their entries, shape (m, n); overflows are not finite."""
        factor = self.factor
        n, dimension = factor.shape
        # The matrix is symmetric. Keeping the entries right of the diagonal for later rows saves
        # half of the products.
        is_mirrored = n <= _MIRRORED * dimension
        left_parts: dict[int, list[Floats]] = {start: [] for start in range(0, n, _HEIGHT)}

        for start in range(0, n, _HEIGHT):
            rows = slice(start, start + _HEIGHT)
            first_column = start if is_mirrored else 0
            with np.errstate(over="ignore", invalid="ignore"):
                block = factor[rows] @ factor[first_column:].T
            if is_mirrored:
                block = np.hstack([*left_parts.pop(start), block])
                for later_start, parts in left_parts.items():
                    parts.append(block[:, later_start : later_start + _HEIGHT].T.copy())
            yield rows, block


@np.errstate(over="ignore", invalid="ignore")
def inner_products(vectors: Matrix, weights: Weights | None = None) -> Floats:
    """The Gram matrix ⟨x_i − c, x_j − c⟩, shape (n, n); entries that overflow are not finite.

    c is 0, unless the vectors are much closer to each other than to 0. Then c is the central row,
    and vectors equal to that row have products of exactly zero.
    """
    gram = _products(vectors)
    if weights is None and not _may_be_clustered(gram):
        return gram

    # Do not center on the mean: one huge Byzantine vector moves it so far that the differences
    # between honest vectors are lost to rounding.
    center, squared_radius = central_row(gram, weights)
    if squared_radius > _CLOSE * gram[center, center]:
        return gram
    return _products(vectors, center=center)


def central_row(gram: Floats, weights: Weights | None = None) -> tuple[int, float]:
    """The row with the smallest ball that contains most rows, and that ball's squared radius."""
    half = total_weight(weights, len(gram)) // 2
    squares = gram.diagonal() - 2 * gram + gram.diagonal()[:, None]
    squares[np.isnan(squares)] = np.inf
    radii = order_statistic(squares, weights, half)
    row = int(np.argmin(radii))
    return row, max(float(radii[row]), 0)


def finite_gram(
    vectors: Matrix, weights: Weights | None = None, order: NDArray[np.intp] | None = None
) -> tuple[NDArray[np.intp], Floats | FactoredGram]:
    """The rows whose squared norms do not overflow, in the given order, and their Gram matrix.

    Raises:
        NormOverflowError: These rows are not the majority.
    """
    gram = _gram(vectors, weights)
    in_range = gram.diagonal() < _LARGEST_SQUARE
    rows = np.flatnonzero(in_range) if order is None else order[in_range[order]]

    weight_in_range = total_weight(of_rows(weights, rows), len(rows))
    if weight_in_range <= total_weight(weights, len(vectors)) // 2:
        raise NormOverflowError("the squared norms of at least half of the vectors overflow")

    if isinstance(gram, FactoredGram):
        return rows, FactoredGram(gram.factor[rows], gram.squares[rows])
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
    vectors: Matrix, weights: Weights | None = None, *, only_order: bool = False
) -> Iterator[tuple[slice, Floats]]:
    """Yield consecutive rows of `squared_distances` and their entries, shape (m, n).

    With `only_order`, the entries of row i are not the distances, but they sort in the same order,
    with the diagonal entry first.
    """
    n = len(vectors)
    gram = _gram(vectors, weights)
    squares = gram.diagonal().copy()
    can_omit_row_norm = only_order and max(squares.tolist()) < _LARGEST_SQUARE
    blocks = gram.blocks() if isinstance(gram, FactoredGram) else [(slice(0, n), gram)]

    for rows, block in blocks:
        if can_omit_row_norm:  # ‖x_j‖² − 2 ⟨x_i, x_j⟩ takes fewer steps
            distances = np.multiply(block, -2, out=block)
            distances += squares
        else:
            distances = _distances(block, squares, rows)
        if only_order:
            _fill_diagonal(distances, rows, n, -np.inf)
        yield rows, distances


def median_and_squares(vectors: Matrix, weights: Weights | None) -> tuple[Floats, Floats]:
    """The coordinate-wise median, shape (Q,), and the squared distances to it, shape (n,)."""
    trim = (total_weight(weights, len(vectors)) - 1) // 2
    median = by_columns(trimmed_mean_reducer(trim, weights), vectors)
    return median, squared_distances_to(vectors, median)


def squared_distances_to(vectors: Matrix, point: Floats) -> Floats:
    """‖x_i − point‖² for all rows i, shape (n,); infinite on overflow."""

    def squares(columns: slice) -> Floats:
        part = point[columns].astype(np.float64, copy=False)
        differences = (row - part for row in vectors[:, columns])
        return np.array([difference @ difference for difference in differences])

    width = max(_width(vectors) // 2, 1) if isinstance(vectors, Rows) else _BLOCK_COLUMNS
    with np.errstate(over="ignore"):
        return sum_over_blocks(squares, vectors, width)


def squared_distances_to_mean(gram: Floats | FactoredGram, weights: Floats) -> Floats:
    """‖x_i − Σ w_j x_j‖² for all i, from the Gram matrix; the weights must sum to 1."""
    to_mean = gram @ weights
    squares: Floats = gram.diagonal() - 2 * to_mean + weights @ to_mean
    return np.maximum(squares, 0)


def norms(vectors: Matrix) -> Floats:
    """‖x_i‖₂ of all rows, shape (n,); accurate even if the squares overflow or underflow."""
    with np.errstate(over="ignore", under="ignore"):
        if isinstance(vectors, Rows):
            width = _width(vectors)
            starts = range(0, vectors.shape[1], width)
            block_norms = [norms(vectors[:, start : start + width]) for start in starts]
            return np.asarray(np.hypot.reduce(block_norms))

        squares = np.einsum("ij,ij->i", vectors, vectors, dtype=np.float64)
        result: Floats = np.sqrt(squares)

        # Recompute the inaccurate rows after scaling them to a largest magnitude of 1.
        is_accurate = (squares > _SMALLEST_SQUARE) & (squares < np.inf)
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
        median, squares = median_and_squares(vectors, weights)
        half = total_weight(weights, len(vectors)) // 2
        squared_radius = order_statistic(squares, weights, half)
        if squared_radius <= _CLOSE * (median @ median):
            return FactoredGram(factor - median, squares)
        return FactoredGram(factor, np.einsum("ij,ij->i", factor, factor))


def _distances(block: Floats, squares: Floats, rows: slice) -> Floats:
    """Compute squared distances from rows of the Gram matrix, which are overwritten."""
    with np.errstate(over="ignore", invalid="ignore"):
        distances: Floats = squares[rows, None] + squares
        distances -= np.multiply(block, 2, out=block)  # exactly 2 ⟨x_i, x_j⟩
        if not distances.min() >= 0:  # negative or NaN
            np.maximum(distances, 0, out=distances)  # keeps NaN
        if not np.isfinite(squares).all():
            distances[np.isnan(distances)] = np.inf
    _fill_diagonal(distances, rows, len(squares), 0)
    return distances


def _fill_diagonal(block: Floats, rows: slice, n: int, value: float) -> None:
    """Set the diagonal of an n×n matrix within a block that holds the given rows of it."""
    block.reshape(-1)[rows.start :: n + 1] = value


def _may_be_clustered(gram: Floats) -> bool:
    """Return False if the norms alone show that no row is close to more than half of the rows."""
    ascending = sorted(gram.diagonal().tolist())
    half = len(gram) // 2
    # The smallest and the largest squared norm of each run of half + 1 rows.
    extremes = zip(ascending, ascending[half:], strict=False)
    return not all(high > _CLUSTER_NORM_RATIO**2 * low for low, high in extremes)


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
    width = _width(vectors) if len(vectors) <= MANY else len(vectors)
    return sum_over_blocks(products, vectors, width)


def _width(vectors: Matrix) -> int:
    """The number of columns in a block of all rows."""
    return max(_BLOCK_VALUES // len(vectors), 1)


def is_tall(vectors: Matrix) -> bool:
    """Return True if there are many vectors, and an n×n matrix is at least twice their size."""
    return len(vectors) > MANY and len(vectors) >= 2 * vectors.shape[1]
