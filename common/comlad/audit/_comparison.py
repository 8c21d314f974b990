"""Decide which devices may round differently from the server, and compare their payloads.

Any tolerance is an attack surface, and any attacker can claim different hardware. A device must
therefore send the server's exact bytes, with two exceptions, both of which need a method without an
`arithmetic_risk`: the operator lists the device in [audit] heterogeneous, or that key is unset
and the problem is in float64, where the tolerance is about 1e-12 of a gradient.

Rounding can change a compressor's decision, such as a coordinate in top-k or a quantization level.
However, given the device's random draws and the scales that it sent, each value is a monotone
function of its coordinate. It must therefore lie between the results for the two ends of that
coordinate's interval. Every vector within the intervals passes this test.
"""

import re
from collections.abc import Callable
from typing import Any

import numpy as np
from numpy.random import Generator
from numpy.typing import NDArray

from comlad.aggregation import AGGREGATORS
from comlad.compression import (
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
from comlad.estimators import ESTIMATORS, Vector
from comlad.method import Method
from comlad.rounds import Arithmetic
from comlad.steps import Sgd

# The lower and the upper end for each coordinate, float64, shape (2, k).
_Intervals = NDArray[Any]
# Returns the device's random draws, restarted in every call.
_Restart = Callable[[], Draws]
_Quantizer = Qsgd | TernGrad | ScaledSign | StochasticQuantization

_OUTWARD = np.array([[-1.0], [1.0]])
# The rounding of a compressor's own arithmetic, in units of the last place.
_OWN_ROUNDING = 64


def arithmetic_risk(method: Method) -> str | None:
    """The reason why no tolerance can both pass honest hosts and stop attackers, if any."""
    if risk := false_alarm_risk(method):
        return risk
    if type(method.optimizer.step) is not Sgd:
        return "a server optimizer other than SGD can turn a rounding error into a full step"
    if any(isinstance(x, ScaledSign | ChunkQuantization) for x in chain_stages(method.compressor)):
        return "the compressor can turn a rounding error into a full-size value"
    return None


def false_alarm_risk(method: Method) -> str | None:
    """The reason why an honest reply from different hardware may exceed the tolerance, if any."""
    objective = method.local.objective
    stages = chain_stages(method.compressor)
    is_random = getattr(objective, "draws_randomly", False)
    is_coarse = getattr(objective, "has_half_precision", False)
    risks = {
        "a local optimizer amplifies rounding errors": method.state.has_optimizer,
        "the network draws random numbers, which may differ between builds": is_random,
        "the network computes with fewer than 32 bits, and rounds too coarsely": is_coarse,
        "the effect of rounding on a custom estimator, compressor or aggregator is unknown": (
            type(method.estimator) not in ESTIMATORS.builtin.values()
            or not set(map(type, stages)) <= set(COMPRESSORS.builtin.values())
            or type(method.aggregator.aggregation.rule) not in AGGREGATORS.builtin.values()
        ),
    }
    return next((reason for reason, applies in risks.items() if applies), None)


def rounds_alike(method: Method, claimed: Arithmetic, build: str, *, is_match: bool) -> bool:
    """Return True if a host with the `claimed` arithmetic computes the same bytes as `build`.

    `is_match` tells whether the fingerprints are equal. Without one, only the builds are compared.
    """
    if method.local.objective.dtype != np.float64:
        return is_match if claimed.fingerprint else claimed.build == build
    # Different builds can agree by chance on the short gradient of a linear model. PyTorch is
    # irrelevant here, but a process may have imported it.
    one, other = (re.sub(r", PyTorch \S+ \([^)]*\)", "", each) for each in (claimed.build, build))
    return one == other and (is_match or not claimed.fingerprint)


def has_negligible_tolerance(method: Method) -> bool:
    """Return True if every device that claims to round differently can have the tolerance."""
    return method.local.objective.dtype == np.float64 and arithmetic_risk(method) is None


@np.errstate(all="ignore")
def could_give(
    compressor: Compressor,
    vector: Vector,
    tolerance: Vector | float,
    sent: Payload,
    draws: _Restart,
) -> bool:
    """Return True if a built-in compressor can make this payload from a vector near `vector`.

    `vector` is the honest one as the server computed it, shape (Q,). `tolerance` is the largest
    allowed difference, overall or in each coordinate. `sent` must have finite values.
    """
    floats = np.finfo(vector.dtype)
    (first, *others) = chain_stages(compressor)
    rounding = _OWN_ROUNDING * float(floats.eps)
    ends = vector + _OUTWARD * (tolerance + rounding * np.abs(vector) + float(floats.tiny))
    if not isinstance(first, RandomSparsification | TopK | RoundRobin):
        return _has_values(first, ends, sent, draws, rounding)

    def draws_of_values() -> Draws:
        rest = draws()
        if isinstance(first, RandomSparsification):
            first.draw_indices(len(vector), rest)
        return rest

    assert sent.indices is not None
    kept = ends[:, sent.indices]
    if isinstance(first, TopK):
        least, most = _magnitudes(ends)
        least[sent.indices] = 0
        chunk = min(first.chunk or len(vector), len(vector))
        left_out = np.maximum.reduceat(least, np.arange(0, len(vector), chunk))
        if (most[sent.indices] < left_out[sent.indices // chunk]).any():
            return False
    elif isinstance(first, RandomSparsification):
        if not np.array_equal(sent.indices, first.draw_indices(len(vector), draws())):
            return False
        if first.scaled:
            kept *= len(vector) / len(sent.indices)
    if not others:
        return _has_values(Identity(first.dtype), kept, sent, draws_of_values, rounding)
    kept = kept.astype(first.dtype).astype(np.float64)
    kept += _OUTWARD * rounding * np.abs(kept)
    return _has_values(others[0], kept, sent, draws_of_values, rounding)


def dense(payload: Payload, like: Vector) -> Vector:
    """Expand a payload to the shape and type of `like`."""
    vector = np.empty_like(like)
    payload.write_to(vector)
    return vector


def _has_values(
    stage: Compressor, ends: _Intervals, sent: Payload, draws: _Restart, rounding: float
) -> bool:
    if isinstance(stage, ChunkQuantization):
        return _has_levels(stage, ends, sent)
    if isinstance(stage, _Quantizer):
        scales = np.frombuffer(sent.value_bytes, "<f8", stage.scale_count)
        if isinstance(stage, StochasticQuantization):
            ends = ends + _OUTWARD * rounding * np.abs(ends).max()
        possible, values = _quantized(stage, ends, scales, draws().rng)
        return _within(scales, possible) and _within(sent.values, values)
    values = np.array([stage.compress(end, draws()).values for end in ends], np.float64)
    if stage == Identity("float16"):  # the spacing of its smallest values depends on the largest
        values += _OUTWARD * 2.0**-36 * np.abs(ends).max()
    return _within(sent.values, values)


def _quantized(
    stage: _Quantizer, ends: _Intervals, scales: Vector, rng: Generator
) -> tuple[_Intervals, _Intervals]:
    """The intervals of a quantizer's scales, and of its values given the sent scales."""
    uniforms = rng.random(ends.shape[1])
    magnitudes = _magnitudes(ends)
    scale = scales[0]
    if isinstance(stage, StochasticQuantization):
        low, high = scales
        values = np.where(uniforms < (ends - low) / (high - low), high, low)
        if stage.range != "data":
            return np.array([stage.range, stage.range]), values
        return np.column_stack([ends.min(axis=1), ends.max(axis=1)]), values
    if isinstance(stage, ScaledSign):
        return magnitudes.mean(axis=1), np.where(ends < 0, -scale, scale)
    largest = magnitudes.max(axis=1)
    if isinstance(stage, TernGrad):
        return largest, np.sign(ends) * scale * (uniforms < np.abs(ends) / scale)
    norms = largest[1] * np.sqrt(np.square(magnitudes / (largest[1] or 1)).sum(axis=1))
    fractions, multiples = np.modf(np.abs(ends) / (scale or 1) * stage.levels)
    return norms, np.sign(ends) * scale * ((multiples + (uniforms < fractions)) / stage.levels)


def _has_levels(stage: ChunkQuantization, ends: _Intervals, sent: Payload) -> bool:
    """Check the signs, the scales of each chunk, and the resulting levels."""
    count = ends.shape[1]
    levels = np.abs(sent.values)
    # The quantizer computes in float32, and truncates its scales to 8 significant bits.
    ends = ends + _OUTWARD * ((stage.chunk + _OWN_ROUNDING) * 2.0**-23 * np.abs(ends) + 2.0**-120)
    cut = np.array([[1 - 2.0**-7], [1]])
    if ((sent.values > 0) & (ends[1] < 0) | (sent.values < 0) & (ends[0] > 0)).any():
        return False
    magnitudes = _magnitudes(ends)
    chunks = np.arange(count) // stage.chunk
    low, *steps = stage.scales(sent.value_bytes, count).T[:, chunks].astype(np.float64)
    if stage.bits <= 2:
        is_large = levels > low
        limits = np.sqrt(_group_means(magnitudes**2, chunks))
        is_divided = np.where(is_large, magnitudes[1] >= limits[0], magnitudes[0] <= limits[1])
        means = cut * _group_means(magnitudes, 2 * chunks + is_large)
        return (stage.bits == 1 or bool(is_divided.all())) and _within(levels, means)
    step = steps[0]
    top = 2 ** (stage.bits - 1) - 1
    starts = np.arange(0, count, stage.chunk)
    smallest = np.minimum.reduceat(magnitudes, starts, axis=1)[:, chunks]
    largest = np.maximum.reduceat(magnitudes, starts, axis=1)[:, chunks]
    multiples = np.rint((magnitudes - low) / np.where(step > 0, step, 1)).clip(0, top)
    return (
        _within(low, cut * smallest)
        and _within(step, cut * (largest - low) / top)
        and _within(levels, (low + multiples * step).astype(np.float32))
    )


def _group_means(ends: _Intervals, groups: NDArray[Any]) -> _Intervals:
    """The interval of the mean of each coordinate's group."""
    sizes = np.bincount(groups)[groups]
    return np.array([np.bincount(groups, end)[groups] / sizes for end in ends])


def _magnitudes(ends: _Intervals) -> _Intervals:
    """The intervals of the absolute values."""
    return np.array([np.maximum(ends[0], -ends[1]).clip(min=0), np.abs(ends).max(axis=0)])


def _within(values: Vector, ends: _Intervals) -> bool:
    return bool(((ends[0] <= values) & (values <= ends[1])).all())
