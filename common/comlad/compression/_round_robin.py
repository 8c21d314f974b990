"""Round-robin sparsification: a common mask that cycles through the coordinates."""

from dataclasses import dataclass
from functools import lru_cache
from typing import ClassVar

import numpy as np

from comlad.compression._float_types import FLOAT_TYPES, ValueType
from comlad.compression._payload import Indices
from comlad.compression._protocol import MaskScope, Preserved
from comlad.compression._sparsity import DataIndependentSparsifier
from comlad.rng import Stream, keyed_numbers, run_generator

# A mask key consists of bytes that are fixed for the run, followed by the round number.
_RUN_BYTES, _ROUND_BYTES = 12, 4
_BLOCK = 2**15  # cells per step, so that temporaries stay in the CPU cache


@dataclass(frozen=True, slots=True)
class RoundRobin(DataIndependentSparsifier):
    """Round-robin sparsification: every coordinate is sent at least once in ⌈Q/k⌉ rounds.

    The vector is split into k cells of nearly equal length. Each round keeps one unscaled
    coordinate per cell, starting at a random position and advancing by one. All devices use the
    same mask, so no indices are sent. The aggregator sees only the k kept coordinates, each with a
    value from every device, so a Byzantine device never determines a coordinate alone (as with
    the random common mask of RoSDHB, arXiv 2508.17129).

    Biased; needs error feedback. α = 1/⌈Q/k⌉ in expectation over the starting positions; the masks
    of different rounds are not independent.

    Args:
        keep: k, the number of coordinates to keep, or a fraction of Q.
        dtype: The float type in which values are sent; see identity.
    """

    keep: int | float
    dtype: ValueType = "float32"

    parts: ClassVar[int] = 1

    @property
    def mask_scope(self) -> MaskScope:
        return "round"

    @property
    def preserves(self) -> Preserved:
        return FLOAT_TYPES[self.dtype].preserves

    def mask_key(self, seed: int, round: int) -> bytes:
        """The mask key for one round of the run with this seed."""
        fixed = run_generator(seed, Stream.ROUND_ROBIN).bytes(_RUN_BYTES)
        return fixed + round.to_bytes(_ROUND_BYTES, "little")

    def mask(self, dimension: int, key: bytes) -> Indices:
        return _round_mask(key, dimension, self.kept_count(dimension))

    def alpha(self, dimension: int) -> float:
        return (1 - FLOAT_TYPES[self.dtype].delta) / -(-dimension // self.kept_count(dimension))


@lru_cache(maxsize=1)  # all replies of a round and the model update use the same mask
def _round_mask(key: bytes, dimension: int, count: int) -> Indices:
    """The kept coordinate of each cell (docs/reference/protocol.md); ascending, read-only."""
    round = np.uint32(int.from_bytes(key[_RUN_BYTES:], "little"))
    numbers = keyed_numbers(key[:_RUN_BYTES] + bytes(_ROUND_BYTES), -(-count // 2))
    halves, mask = numbers.astype("<u8", copy=False).view("<u4"), np.empty(count, np.int64)
    for first in range(0, count, _BLOCK):
        last = min(first + _BLOCK, count)
        starts = (np.arange(first, last + 1, dtype=np.uint64) * dimension // count).astype("u4")
        mask[first:last] = starts[:-1] + ((halves[first:last] >> 1) + round) % np.diff(starts)
    mask.flags.writeable = False
    return mask
