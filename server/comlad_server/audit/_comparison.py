"""Decide which devices may round differently from the server, and compare their payloads.

Any tolerance is an attack surface, and any attacker can claim different hardware. By default, a
device must therefore send exactly the bytes that the server computes. It gets a tolerance only if
`why_tolerance_is_unsafe` finds no objection to the method, and one of these conditions holds:

- The operator lists the device in [audit] heterogeneous.
- That key is unset, and the problem is in float64. The tolerance of each coordinate is then about
  1e-12 times the largest gradient coordinate.

The tolerance defines an interval around each coordinate of the honest vector. `could_produce`
checks whether a payload can come from a vector within these intervals.

Rounding can change a compressor's decision, such as a coordinate in top-k or a quantization level.
However, given the device's random draws and the scales that it sent, each value is a monotone
function of its coordinate. It must therefore lie between the results for the two ends of the
interval. Every vector within the intervals passes this check.
"""

import re
from collections.abc import Callable
from typing import Any

import numpy as np
from numpy.random import Generator
from numpy.typing import NDArray

from comlad.algorithms.aggregation import AGGREGATORS
from comlad.algorithms.compression import (
    COMPRESSORS,
    ChunkQuantization,
    Compressor,
    Draws,
    Identity,
    Payload,
    Qsgd,
    RandomSparsification,
    RoundRobin,
    ScaledSign,
    StochasticQuantization,
    TernGrad,
    TopK,
    chain_stages,
)
from comlad.algorithms.estimators import ESTIMATORS, Vector
from comlad.algorithms.optimizers import STEPS
from comlad.rounds import Arithmetic
from comlad_server.stages import Method

# The lower and the upper end for each coordinate, float64, shape (2, k).
_Intervals = NDArray[Any]
# Returns the device's random draws, restarted from the beginning in every call.
_FreshDraws = Callable[[], Draws]
_QuantizerWithScales = Qsgd | TernGrad | ScaledSign | StochasticQuantization

# Adding `_OUTWARD * margin` to intervals widens them by the margin on both sides.
_OUTWARD = np.array([[-1.0], [1.0]])
# The rounding of a compressor's own arithmetic, in units in the last place (ULPs).
_COMPRESSOR_ROUNDING_ULPS = 64
# Scaled float16 values are spaced by at most 2^-38 of the largest value near zero. That largest
# value may differ between hosts, so this bound has a safety factor of 4.
_FLOAT16_SPACING = 2.0**-36
_FLOAT32_EPS = 2.0**-23
# Truncating a scale to bfloat16 multiplies it by a factor in this interval.
_BFLOAT16_TRUNCATION = np.array([[1 - 2.0**-7], [1]])


def why_tolerance_is_unsafe(method: Method) -> str | None:
    """The reason why every tolerance would either accuse honest hosts or let attackers do harm.

    Returns None if a tolerance is safe for this method.
    """
    if risk := why_honest_hosts_may_fail(method):
        return risk
    if STEPS.builtin_kind(method.optimizer.step) != "sgd":
        return (
            "a server optimizer other than SGD can amplify a rounding error to the size of a step"
        )
    stages = chain_stages(method.compressor)
    if any(isinstance(stage, ScaledSign | ChunkQuantization) for stage in stages):
        return "the compressor can amplify a rounding error to the size of a typical value"
    return None


def why_honest_hosts_may_fail(method: Method) -> str | None:
    """The reason why an honest reply from different hardware may exceed the tolerance.

    Returns None if such a reply always stays within the tolerance.
    """
    objective = method.local.objective
    if method.state.has_optimizer:
        return "a local optimizer amplifies rounding errors"
    if getattr(objective, "draws_randomly", False):
        return "the network draws random numbers, which may differ between builds"
    if getattr(objective, "has_half_precision", False):
        return "the network computes with fewer than 32 bits, and rounds too coarsely"
    if _has_custom_component(method):
        return "the effect of rounding on a custom estimator, compressor or aggregator is unknown"
    return None


def _has_custom_component(method: Method) -> bool:
    if not ESTIMATORS.is_builtin(method.estimator):
        return True
    for stage in chain_stages(method.compressor):
        if not COMPRESSORS.is_builtin(stage):
            return True
    return not AGGREGATORS.is_builtin(method.aggregator.aggregation.rule)


def has_same_arithmetic(
    method: Method, claimed: Arithmetic, build: str, *, fingerprint_matches: bool = False
) -> bool:
    """Return True if a host with the `claimed` arithmetic computes the same bytes as `build`.

    Args:
        method: The method of the run.
        claimed: The host's build, and its fingerprint, which is the digest of a reference gradient.
            Without a fingerprint, only the builds are compared.
        build: The server's own build, from `describe_build`.
        fingerprint_matches: Whether the host's fingerprint equals the server's.
    """
    if method.local.objective.dtype != np.float64:
        if claimed.fingerprint:
            return fingerprint_matches
        return claimed.build == build

    # The float64 problems are linear models. Their gradients have few coordinates, so different
    # builds can give the same fingerprint by chance. They do not use PyTorch, but a process may
    # have imported it.
    if _without_pytorch(claimed.build) != _without_pytorch(build):
        return False
    return fingerprint_matches or not claimed.fingerprint


def _without_pytorch(build: str) -> str:
    return re.sub(r", PyTorch \S+ \([^)]*\)", "", build)


def has_negligible_tolerance(method: Method) -> bool:
    """Return True if the tolerance is so small that any device may be granted it on request."""
    return method.local.objective.dtype == np.float64 and why_tolerance_is_unsafe(method) is None


@np.errstate(all="ignore")
def could_produce(
    compressor: Compressor,
    vector: Vector,
    tolerance: Vector | float,
    sent: Payload,
    draws: _FreshDraws,
) -> bool:
    """Return True if a built-in compressor can make this payload from a vector near `vector`.

    Args:
        compressor: The compressor of the reply.
        vector: The honest input of the compressor as the server computed it, shape (Q,).
        tolerance: The largest allowed absolute difference in each coordinate; a scalar, or an
            array of shape (Q,).
        sent: The device's payload, whose values must be finite.
        draws: Returns the device's random draws, restarted in every call.
    """
    float_info = np.finfo(vector.dtype)
    rounding = _COMPRESSOR_ROUNDING_ULPS * float(float_info.eps)
    margin = tolerance + rounding * np.abs(vector) + float(float_info.tiny)
    intervals = vector + _OUTWARD * margin
    del margin  # as large as the model

    first, *later_stages = chain_stages(compressor)
    if not isinstance(first, RandomSparsification | TopK | RoundRobin):
        return _could_produce_values(first, intervals, sent, draws=draws, rounding=rounding)

    assert sent.indices is not None
    kept = intervals[:, sent.indices]
    if isinstance(first, TopK):
        if not _could_be_largest(first, intervals, sent.indices):
            return False
    elif isinstance(first, RandomSparsification):
        if not np.array_equal(sent.indices, first.draw_indices(len(vector), draws())):
            return False
        if first.scaled:
            kept *= len(vector) / len(sent.indices)

    def draws_after_indices() -> Draws:
        remaining = draws()
        if isinstance(first, RandomSparsification):
            first.draw_indices(len(vector), remaining)
        return remaining

    if later_stages:
        value_stage = later_stages[0]
        # The first stage rounds the kept values to its type before the second stage sees them.
        kept = kept.astype(first.dtype).astype(np.float64)
        kept += _OUTWARD * rounding * np.abs(kept)
    else:
        value_stage = Identity(first.dtype)
    return _could_produce_values(
        value_stage, kept, sent, draws=draws_after_indices, rounding=rounding
    )


def _could_be_largest(top_k: TopK, intervals: _Intervals, indices: NDArray[np.int64]) -> bool:
    """Return True unless an omitted coordinate is certainly larger than a kept one in its chunk."""
    dimension = intervals.shape[1]
    chunk = min(top_k.chunk or dimension, dimension)
    lower, upper = _magnitudes(intervals)
    lower[indices] = 0
    largest_omitted = np.maximum.reduceat(lower, np.arange(0, dimension, chunk))
    return not (upper[indices] < largest_omitted[indices // chunk]).any()


def to_dense(payload: Payload, like: Vector) -> Vector:
    """Expand a payload to the shape and type of `like`."""
    vector = np.empty_like(like)
    payload.write_to(vector)
    return vector


def _could_produce_values(
    stage: Compressor, intervals: _Intervals, sent: Payload, draws: _FreshDraws, rounding: float
) -> bool:
    """Return True if a dense compressor can make the sent values from inputs in the intervals."""
    if isinstance(stage, ChunkQuantization):
        return _could_produce_chunks(stage, intervals, sent)

    if isinstance(stage, _QuantizerWithScales):
        scales = np.frombuffer(sent.value_bytes, "<f8", stage.scale_count)
        if isinstance(stage, StochasticQuantization):
            # It subtracts the lower end of its range, so errors scale with the largest value.
            intervals = intervals + _OUTWARD * rounding * np.abs(intervals).max()
        possible_scales, possible_values = _quantizer_intervals(
            stage, intervals, scales, rng=draws().rng
        )
        return _within(scales, possible_scales) and _within(sent.values, possible_values)

    possible_values = np.array(
        [stage.compress(end, draws()).values for end in intervals], np.float64
    )
    if stage == Identity("float16"):  # the spacing of its smallest values depends on the largest
        possible_values += _OUTWARD * _FLOAT16_SPACING * np.abs(intervals).max()
    return _within(sent.values, possible_values)


def _quantizer_intervals(
    stage: _QuantizerWithScales, intervals: _Intervals, scales: Vector, rng: Generator
) -> tuple[_Intervals, _Intervals]:
    """The intervals of a quantizer's scales, and of its values given the sent scales."""
    uniforms = rng.random(intervals.shape[1])
    if isinstance(stage, StochasticQuantization):
        low, high = scales
        is_upper = uniforms < (intervals - low) / (high - low)
        values = np.where(is_upper, high, low)
        if stage.range != "data":
            return np.array([stage.range, stage.range]), values
        minimum = intervals.min(axis=1)  # the interval of the vector's minimum, shape (2,)
        maximum = intervals.max(axis=1)
        return np.column_stack([minimum, maximum]), values  # one column for each scale

    magnitudes = _magnitudes(intervals)
    scale = scales[0]
    if isinstance(stage, ScaledSign):
        return magnitudes.mean(axis=1), np.where(intervals < 0, -scale, scale)

    largest = magnitudes.max(axis=1)
    if isinstance(stage, TernGrad):
        is_kept = uniforms < np.abs(intervals) / scale
        return largest, np.sign(intervals) * scale * is_kept

    # QSGD. Dividing by the largest magnitude keeps the squares from overflowing.
    upper_bound = largest[1]
    sums_of_squares = np.square(magnitudes / (upper_bound or 1)).sum(axis=1)
    norms = upper_bound * np.sqrt(sums_of_squares)
    fractions, multiples = np.modf(np.abs(intervals) / (scale or 1) * stage.levels)
    multiples += uniforms < fractions  # rounds up at random
    return norms, np.sign(intervals) * scale * (multiples / stage.levels)


def _could_produce_chunks(stage: ChunkQuantization, intervals: _Intervals, sent: Payload) -> bool:
    """Check the signs, the scales of each chunk, and the resulting magnitudes."""
    # The quantizer computes in float32. The absolute term covers underflow.
    rounding = (stage.chunk + _COMPRESSOR_ROUNDING_ULPS) * _FLOAT32_EPS
    intervals = intervals + _OUTWARD * (rounding * np.abs(intervals) + 2.0**-120)

    lower, upper = intervals
    is_wrongly_positive = (sent.values > 0) & (upper < 0)
    is_wrongly_negative = (sent.values < 0) & (lower > 0)
    if is_wrongly_positive.any() or is_wrongly_negative.any():
        return False

    count = intervals.shape[1]
    magnitudes = _magnitudes(intervals)
    sent_magnitudes = np.abs(sent.values)
    chunk_of = np.arange(count) // stage.chunk
    # Each chunk has an offset, which is the magnitude of level 0. With more than one bit, it also
    # has a step between levels.
    chunk_scales = stage.scales(sent.value_bytes, count)  # shape (chunks, 1 or 2)
    scales = chunk_scales[chunk_of].T.astype(np.float64)  # shape (1 or 2, count)
    offset = scales[0]

    if stage.bits <= 2:
        # With 1 bit, each magnitude is sent as the mean magnitude of its chunk. With 2 bits, the
        # chunk is first split at its root mean square, and each group has its own mean.
        is_large = sent_magnitudes > offset
        if stage.bits == 2:
            lowest_magnitude, highest_magnitude = magnitudes
            lowest_threshold, highest_threshold = np.sqrt(_group_means(magnitudes**2, chunk_of))
            could_be_large = highest_magnitude >= lowest_threshold
            could_be_small = lowest_magnitude <= highest_threshold
            if not np.where(is_large, could_be_large, could_be_small).all():
                return False
        groups = 2 * chunk_of + is_large  # a small and a large group per chunk
        return _within(sent_magnitudes, _BFLOAT16_TRUNCATION * _group_means(magnitudes, groups))

    step = scales[1]
    top_level = 2 ** (stage.bits - 1) - 1
    starts = np.arange(0, count, stage.chunk)
    smallest = np.minimum.reduceat(magnitudes, starts, axis=1)[:, chunk_of]
    largest = np.maximum.reduceat(magnitudes, starts, axis=1)[:, chunk_of]
    divisor = np.where(step > 0, step, 1)
    levels = np.rint((magnitudes - offset) / divisor).clip(0, top_level)
    return (
        _within(offset, _BFLOAT16_TRUNCATION * smallest)
        and _within(step, _BFLOAT16_TRUNCATION * (largest - offset) / top_level)
        and _within(sent_magnitudes, (offset + levels * step).astype(np.float32))
    )


def _group_means(intervals: _Intervals, groups: NDArray[Any]) -> _Intervals:
    """For each coordinate, bound the mean over the coordinates in the same group; shape (2, k)."""
    sizes = np.bincount(groups)[groups]
    means = [np.bincount(groups, weights=end)[groups] / sizes for end in intervals]
    return np.array(means)


def _magnitudes(intervals: _Intervals) -> _Intervals:
    """The intervals of the absolute values."""
    lower, upper = intervals
    smallest = np.maximum(lower, -upper).clip(min=0)
    largest = np.abs(intervals).max(axis=0)
    return np.array([smallest, largest])


def _within(values: Vector, intervals: _Intervals) -> bool:
    lower, upper = intervals
    return bool(((lower <= values) & (values <= upper)).all())
