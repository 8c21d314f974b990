"""Estimate how much the nonzero coordinates of different devices' compressed vectors overlap.

The *overlap* is the probability that a device sends a nonzero value in a coordinate in which a
different device does. It is 1 for dense vectors and for a mask that all devices share.
"""

from typing import Protocol, runtime_checkable

import numpy as np
from numpy.random import Generator

from comlad.algorithms.compression._chain import chain_stages
from comlad.algorithms.compression._interface import (
    MASK_KEY_BYTES,
    Compressor,
    CompressorCapabilities,
    Draws,
    Sparsifier,
    mask_scope,
)
from comlad.plugins.copies import fresh_copy

# A compressor that declares nothing is tested on vectors with at most this many coordinates.
_MAX_TEST_DIMENSION = 2**14


@runtime_checkable
class RoundsToZero(Protocol):
    """A quantizer that randomly rounds many values to zero."""

    def overlap(self, dimension: int) -> float:
        """The overlap if all devices quantize the same `dimension` Laplace-distributed values."""


def stage_overlaps(compressor: Compressor, dimension: int, rng: Generator) -> list[float]:
    """Estimate the overlap, from 0 to 1, of each stage of a compressor; their product is its own.

    A sparsifier without a shared mask counts as a random choice. For top-k, that is the worst case.

    Args:
        compressor: A compressor or a chain.
        dimension: Q, the length of the uncompressed vector.
        rng: Draws the test vectors for a stage that declares nothing about its zeros.
    """
    overlaps = []
    for stage in chain_stages(compressor):
        if isinstance(stage, Sparsifier):
            kept_count = stage.kept_count(dimension)
            overlaps.append(1.0 if mask_scope(stage) == "round" else kept_count / dimension)
            dimension = kept_count  # the next stage receives only the kept values
        elif isinstance(stage, RoundsToZero):
            overlaps.append(stage.overlap(dimension))
        elif CompressorCapabilities.of(stage).uses_tensors:  # it needs the model's dimension
            overlaps.append(_measured_overlap(stage, dimension, rng))
        else:
            overlaps.append(_measured_overlap(stage, min(dimension, _MAX_TEST_DIMENSION), rng))
    return overlaps


def _measured_overlap(compressor: Compressor, dimension: int, rng: Generator) -> float:
    """The overlap of two compressed test vectors; 1 if the compressor cannot be tested."""
    if mask_scope(compressor) == "round":
        return 1.0

    rows = np.zeros((2, dimension))
    try:
        for row in rows:
            draws = Draws(lambda: rng, mask_key=rng.bytes(MASK_KEY_BYTES))
            fresh_copy(compressor).compress(rng.laplace(size=dimension), draws).write_to(row)
    except Exception:  # it may need the real dimension; the run itself reports any other failure
        return 1.0

    is_sent = rows != 0
    if not is_sent[0].any():
        return 1.0
    return float(is_sent[1, is_sent[0]].mean())
