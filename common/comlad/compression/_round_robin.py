"""A mask that all devices share, in which the coordinates take turns."""

from dataclasses import dataclass
from functools import lru_cache
from typing import Any, ClassVar

import numpy as np
from numpy.typing import NDArray

from comlad.compression._float_types import FLOAT_TYPES, ValueType
from comlad.compression._payload import Indices, Payload
from comlad.compression._protocol import Draws, MaskScope, Preserved
from comlad.compression._sparsity import BaseSparsifier, check_keep
from comlad.rng import Stream, keyed_numbers, run_generator

# A mask key has so many bytes that are the same in all rounds, and then the number of the round.
_RUN_BYTES, _ROUND_BYTES = 12, 4
_BLOCK = 2**15  # cells at a time, so that temporaries stay in the processor's cache


@dataclass(frozen=True, slots=True)
class RoundRobin(BaseSparsifier):
    """A common mask in which each coordinate has its turn, at least once in ⌈Q/k⌉ rounds.

    The vector is cut into k cells of nearly equal length. A round keeps one coordinate of each
    cell, unscaled: at first a random one, then always the next. No indices are sent. The rule is
    given the k kept coordinates alone, and every device has sent all of them, so that no Byzantine
    device decides one alone (as with the random common mask of RoSDHB, arXiv 2508.17129).

    Biased, for methods that keep what was not sent. α = 1/⌈Q/k⌉ on average over the first
    coordinates; the masks of different rounds are not independent.

    Args:
        keep: k, the number of coordinates kept, or a fraction of Q.
        dtype: The type in which values are sent; "float16" and "bfloat16" as in identity.
    """

    keep: int | float
    dtype: ValueType = "float32"

    parts: ClassVar[int] = 1

    def __post_init__(self) -> None:
        check_keep(self.keep)

    @property
    def mask_scope(self) -> MaskScope:
        return "round"

    @property
    def preserves(self) -> Preserved:
        return FLOAT_TYPES[self.dtype].preserves

    def mask_key(self, seed: int, round: int) -> bytes:
        """The key of a round's mask, in a run with this seed."""
        of_run = run_generator(seed, Stream.ROUND_ROBIN).bytes(_RUN_BYTES)
        return of_run + round.to_bytes(_ROUND_BYTES, "little")

    def mask(self, dimension: int, key: bytes) -> Indices:
        return _turn(key, dimension, self.kept_count(dimension))

    def compress(self, vector: NDArray[Any], draws: Draws) -> Payload:
        indices = self.draw_indices(len(vector), draws)
        return self.compress_kept(len(vector), indices, vector[indices], draws)

    def draw_indices(self, dimension: int, draws: Draws) -> Indices:
        return self.mask(dimension, draws.mask_key)

    def compress_kept(
        self, dimension: int, indices: Indices, values: NDArray[Any], draws: Draws
    ) -> Payload:
        return self._payload(dimension, indices, values, draws)

    def delta(self, dimension: int) -> float | None:
        return None

    def alpha(self, dimension: int) -> float:
        return (1 - FLOAT_TYPES[self.dtype].delta) / -(-dimension // self.kept_count(dimension))


@lru_cache(maxsize=1)  # a mask serves all replies to a round, and then the change of the model
def _turn(key: bytes, dimension: int, count: int) -> Indices:
    """The coordinate of each cell, as docs/protocol.md defines it; ascending, read-only."""
    round = np.uint32(int.from_bytes(key[_RUN_BYTES:], "little"))
    numbers = keyed_numbers(key[:_RUN_BYTES] + bytes(_ROUND_BYTES), -(-count // 2))
    halves, mask = numbers.astype("<u8", copy=False).view("<u4"), np.empty(count, np.int64)
    for first in range(0, count, _BLOCK):
        last = min(first + _BLOCK, count)
        starts = (np.arange(first, last + 1, dtype=np.uint64) * dimension // count).astype("u4")
        mask[first:last] = starts[:-1] + ((halves[first:last] >> 1) + round) % np.diff(starts)
    mask.flags.writeable = False
    return mask
