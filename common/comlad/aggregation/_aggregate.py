"""Apply a rule outside of a run."""

import warnings
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

import numpy as np
from numpy.random import Generator
from numpy.typing import ArrayLike

from comlad.aggregation._aggregation import Aggregation, finite_rows
from comlad.aggregation._protocol import Aggregator, Context
from comlad.aggregation._tensors import to_array, to_type_of
from comlad.aggregation._weighting import (
    SAMPLE_COUNT,
    Weighting,
    check_tolerance,
    is_sample_count,
    tolerated_count,
)
from comlad.config import require


def aggregate(
    vectors: ArrayLike,
    rule: str | Mapping[str, object] | Aggregator | Aggregation,
    f: int | float,
    *,
    weights: ArrayLike | None = None,
    rng: Generator | int | None = None,
    previous: ArrayLike | None = None,
) -> Any:
    """Aggregate n vectors, up to f of them Byzantine, with a robust rule.

        aggregate(gradients, "krum", f=2)
        aggregate(gradients, TrimmedMean(trim=3), f=2)
        aggregate(gradients, {"kind": "median", "before": [{"kind": "nnm"}]}, f=2)
        aggregate(gradients, "trimmed-mean", f=0.18, weights=[188, 60, 35, 25, 16, 11, 4, 2])

    As in a run, a vector with an infinite or NaN value is left out, as one of the f. A rule that
    removes fewer than f outliers gives a UserWarning.

    Args:
        vectors: Shape (n, Q), a row for each device: an array, a tensor, or a list of them.
        rule: The rule's kind, its table as in an experiment file, or the rule itself.
        f: The number of vectors that may be Byzantine, or their share. With weights a number
            covers the heaviest vectors, and a share is one of the sum of the weights.
        weights: The number of samples behind each vector, shape (n,), whole numbers from 1 to
            2^53. The result is that of the rule on so many copies of each vector.
        rng: A generator or a seed, for rules that draw; default: new random numbers.
        previous: The aggregate of the previous step, shape (Q,), for centered-clipping, which
            otherwise starts at zero.

    Returns:
        The aggregate, shape (Q,): a float64 array, or for tensors a tensor of their type on their
        device, without a graph.

    Raises:
        ConfigError: The rule does not work for these n, f and weights, more than f vectors are
            not finite, or an argument is malformed.
    """
    matrix = to_array("vectors", vectors)
    right = "must have the shape (n, Q), with a row for each device"
    require(matrix.ndim == 2, "shape of vectors", matrix.shape, right)
    check_tolerance("f", f)
    if previous is not None:
        previous = to_array("previous", previous).astype(np.float64, copy=False)
        right = f"must be {matrix.shape[1:]}, as for each of the vectors"
        require(previous.shape == matrix.shape[1:], "shape of previous", previous.shape, right)
    aggregation, n = Aggregation.of(rule), len(matrix)
    context = Context(tolerated_count(f, n), np.random.default_rng(rng), tuple(range(n)), previous)
    if weights is None:
        require(context.f > 0 or f == 0, "f", f, f"is less than one of {n} vectors; must be more")
    else:
        context = _weighted(context, aggregation, weights, f, n)
    not_finite = ~finite_rows(matrix)
    if context.weights is None:
        what, count, most = "vectors", int(not_finite.sum()), "f"
    else:
        what, count, most = "the weight of vectors", int(context.weights[not_finite].sum()), "F"
    right = f"must be at most {most} = {context.f}"
    require(count <= context.f, f"{what} that are not finite", count, right)
    unit = "vectors" if weights is None else "samples"
    if warning := aggregation.warning(context.count(matrix), context.f, unit):
        warnings.warn(warning, stacklevel=2)
    return to_type_of(vectors, aggregation(matrix, context))


def _weighted(
    context: Context, aggregation: Aggregation, weights: ArrayLike, f: int | float, n: int
) -> Context:
    """The context with the checked weights of n vectors, and with F."""
    shape = to_array("weights", weights).shape
    require(shape == (n,), "shape of weights", shape, f"must be ({n},), one for each vector")
    counts = np.asarray(weights).tolist()
    for row, count in enumerate(counts):
        require(is_sample_count(count), f"weights[{row}]", count, f"must be {SAMPLE_COUNT}")
    weighting = Weighting.of(dict(enumerate(map(int, counts))), f, noun="vector", are_true=True)
    aggregation.check_weighted()
    weighting.check(aggregation, "f")
    return replace(context, f=weighting.byzantine(), weights=weighting.of_devices(range(n)))
