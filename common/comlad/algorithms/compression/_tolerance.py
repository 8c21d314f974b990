"""Decide whether a payload can come from a vector that is known only up to rounding.

Each stage declares this ability, and a chain has it only if both stages do. `_intervals.py`
describes the method.
"""

from copy import deepcopy
from typing import Any, cast

import numpy as np
from numpy.typing import NDArray

from comlad.algorithms.compression._chain import chain_stages, float_type
from comlad.algorithms.compression._float_types import Identity
from comlad.algorithms.compression._interface import (
    Compressor,
    CompressorCapabilities,
    Draws,
    Payload,
    Sparsifier,
)
from comlad.algorithms.compression._intervals import (
    OUTWARD,
    ROUNDING_ULPS,
    ChecksIndices,
    ChecksValues,
    FreshDraws,
)


@np.errstate(all="ignore")
def could_produce(
    compressor: Compressor,
    vector: NDArray[Any],
    tolerance: NDArray[Any] | float,
    sent: Payload,
    draws: FreshDraws,
) -> bool:
    """Return True if a compressor can make this payload from a vector near `vector`.

    The result is False unless every stage declares `checks_intervals`.

    Args:
        compressor: The compressor of the reply.
        vector: The honest input of the compressor as the server computed it, shape (Q,).
        tolerance: The largest allowed absolute difference in each coordinate; a scalar, or an
            array of shape (Q,).
        sent: The device's payload, whose values must be finite.
        draws: Returns the device's random draws, restarted in every call.
    """
    stages = chain_stages(compressor)
    if not all(CompressorCapabilities.of(stage).checks_intervals for stage in stages):
        return False

    float_info = np.finfo(vector.dtype)
    rounding = ROUNDING_ULPS * float(float_info.eps)
    margin = tolerance + rounding * np.abs(vector) + float(float_info.tiny)
    intervals = vector + OUTWARD * margin
    del margin  # as large as the model

    first, *later_stages = stages
    if not isinstance(first, Sparsifier):
        return cast("ChecksValues", first).could_produce(intervals, sent, draws, rounding)

    assert sent.indices is not None
    used_draws = draws()
    kept = cast("ChecksIndices", first).kept_intervals(intervals, sent.indices, used_draws)
    if kept is None:
        return False

    def draws_after_indices() -> Draws:
        return Draws(lambda: deepcopy(used_draws.rng), used_draws.mask_key, used_draws.round)

    dtype = float_type(first)
    if not later_stages:
        return Identity(dtype).could_produce(kept, sent, draws_after_indices, rounding)

    # The first stage rounds the kept values to its type before the second stage sees them.
    kept = kept.astype(dtype).astype(np.float64)
    kept += OUTWARD * rounding * np.abs(kept)
    second = cast("ChecksValues", later_stages[0])
    return second.could_produce(kept, sent, draws_after_indices, rounding)
