"""Test the declaration `blockwise=True` of a custom component before a run relies on it.

Only large models are aggregated in blocks. A wrong declaration would therefore go unnoticed in a
small experiment, and would silently change the aggregate of a large one.
"""

from typing import Any

import numpy as np

from comlad.algorithms.aggregation._blocks import Rows
from comlad.algorithms.aggregation._interface import (
    Aggregator,
    AggregatorCapabilities,
    Context,
    PreAggregator,
    PreAggregatorCapabilities,
)
from comlad.algorithms.aggregation._pipeline import Aggregation
from comlad.errors import ConfigError

# The columns of the trial matrix, and the blocks into which they are split.
_WIDTH = 48
_BLOCKS = (slice(0, 2), slice(2, 5), slice(5, 16), slice(16, _WIDTH))


def check_blockwise_aggregator(rule: Aggregator, n: int, f: int) -> None:
    """Raise ConfigError if an aggregator declares `blockwise`, but blocks change its result.

    The trial has n vectors, of which f may be Byzantine. It is skipped if they are too few.
    """
    if not AggregatorCapabilities.of(rule).blockwise or rule.shortfall(n, f):
        return
    vectors = _trial_vectors(n)
    aggregation = Aggregation(rule)

    parts = []
    for columns in _BLOCKS:
        block = vectors[:, columns]
        rows = Rows([(None, row) for row in block], block.shape[1], block.dtype)
        out = np.empty(block.shape[1])
        parts.append(aggregation.aggregate_lazy_rows(rows, _trial_context(n, f), out))
    _require_equal(rule, np.hstack(parts), rule(vectors, _trial_context(n, f)))


def check_blockwise_preaggregator(component: PreAggregator, n: int, f: int) -> None:
    """Like `check_blockwise_aggregator`, but for the `column_transform` of a pre-aggregator."""
    if not PreAggregatorCapabilities.of(component).blockwise or component.shortfall(n, f):
        return
    vectors = _trial_vectors(n)
    rows = Rows([(None, row) for row in vectors], _WIDTH, vectors.dtype)
    blockwise: Any = component

    try:
        transform = blockwise.column_transform(rows, _trial_context(n, f))
    except (AttributeError, TypeError) as error:
        raise ConfigError(
            f"{type(component).__name__}.column_transform fails on a lazy matrix ({error}); read "
            "the vectors only as vectors[:, start:stop] or with norms(vectors), or remove "
            "blockwise",
            code="mismatch",
        ) from error
    parts = [transform(vectors[:, columns]) for columns in _BLOCKS]
    _require_equal(component, np.hstack(parts), component(vectors, _trial_context(n, f)))


def _trial_vectors(n: int) -> Any:
    return np.random.default_rng(0).standard_normal((n, _WIDTH))


def _trial_context(n: int, f: int) -> Context:
    return Context(f, np.random.default_rng(0), devices=tuple(range(n)))


def _require_equal(component: object, in_blocks: Any, whole: Any) -> None:
    if np.shape(in_blocks) != np.shape(whole) or not np.allclose(in_blocks, whole, atol=1e-6):
        raise ConfigError(
            f"{type(component).__name__} declares blockwise=True, but its result for blocks of "
            "columns differs from its result for whole vectors; remove blockwise",
            code="mismatch",
        )
