"""Test the declaration `blockwise=True` of a custom component before a run relies on it.

Only large models are aggregated in blocks. A wrong declaration would therefore go unnoticed in a
small experiment, and would silently change the aggregate of a large one.
"""

from collections.abc import Iterator
from typing import Any

import numpy as np

from comlad.algorithms.aggregation import (
    Aggregation,
    Aggregator,
    AggregatorCapabilities,
    Context,
    Mean,
    PreAggregator,
    PreAggregatorCapabilities,
    Rows,
)
from comlad.errors import ConfigError

# The columns of the trial matrix, and the blocks into which they are split.
_WIDTH = 48
_BLOCKS = (slice(0, 2), slice(2, 5), slice(5, 16), slice(16, _WIDTH))
# A threshold on the norm matters only at scales where a block and a whole vector are on different
# sides of it. Their norms differ by a factor of about 5.
_SCALES = [4.0**exponent for exponent in range(-10, 11)]


def check_blockwise_aggregator(rule: Aggregator, n: int, f: int) -> None:
    """Raise ConfigError if an aggregator declares `blockwise`, but blocks change its result.

    The trial has n vectors, of which f may be Byzantine. It is skipped if they are too few.
    """
    aggregation = Aggregation(rule)
    if not AggregatorCapabilities.of(rule).blockwise or aggregation.shortfall(n, f):
        return

    for vectors in _trial_matrices(n):
        parts = []
        for columns in _BLOCKS:
            rows = _lazy_rows(vectors[:, columns])
            out = np.empty(columns.stop - columns.start)
            aggregation.aggregate_lazy_rows(rows, _trial_context(n, f), out)
            parts.append(out)
        _require_equal(rule, np.hstack(parts), rule(vectors, _trial_context(n, f)))


def check_blockwise_preaggregator(component: PreAggregator, n: int, f: int) -> None:
    """Like `check_blockwise_aggregator`, but for the `column_transform` of a pre-aggregator."""
    chain = Aggregation(Mean(), before=(component,))
    if not PreAggregatorCapabilities.of(component).blockwise or chain.shortfall(n, f):
        return
    blockwise: Any = component

    for vectors in _trial_matrices(n):
        try:
            transform = blockwise.column_transform(_lazy_rows(vectors), _trial_context(n, f))
        except (AttributeError, TypeError) as error:
            raise ConfigError(
                f"{type(component).__name__}.column_transform fails on a lazy matrix ({error}); "
                "read the vectors only as vectors[:, start:stop] or with norms(vectors), or remove "
                "blockwise",
                code="mismatch",
            ) from error
        parts = [transform(vectors[:, columns]) for columns in _BLOCKS]
        _require_equal(component, np.hstack(parts), component(vectors, _trial_context(n, f)))


def _trial_matrices(n: int) -> Iterator[Any]:
    """Yield random matrices of shape (n, `_WIDTH`): one of each scale, and one with an outlier."""
    vectors = np.random.default_rng(0).standard_normal((n, _WIDTH))
    for scale in _SCALES:
        yield scale * vectors

    with_outlier = vectors.copy()
    with_outlier[-1] *= 1000
    yield with_outlier


def _lazy_rows(vectors: Any) -> Rows:
    return Rows([(None, row) for row in vectors], vectors.shape[1], vectors.dtype)


def _trial_context(n: int, f: int) -> Context:
    return Context(f, np.random.default_rng(0), devices=tuple(range(n))).in_blocks()


def _require_equal(component: object, in_blocks: Any, whole: Any) -> None:
    tolerance = 1e-6 * np.abs(np.nan_to_num(whole)).max()
    has_same_shape = np.shape(in_blocks) == np.shape(whole)
    if not has_same_shape or not np.allclose(in_blocks, whole, atol=tolerance, equal_nan=True):
        raise ConfigError(
            f"{type(component).__name__} declares blockwise=True, but its result for blocks of "
            "columns differs from its result for whole vectors; remove blockwise",
            code="mismatch",
        )
