"""Digests of updates, from which the server learns that devices send identical updates.

Random compression turns identical updates into different replies, and coarse compression does the
opposite. The device of a script therefore computes a digest before it compresses the update.
"""

from typing import Any

import numpy as np
from numpy.typing import NDArray
from xxhash import xxh3_64_intdigest

from comlad.arrays.blocks import blocks

# Updates are compared in each of the first rounds, and then at this interval.
_FIRST_ROUNDS = 20
_INTERVAL = 10
# Different data can give identical updates with fewer distinct magnitudes, such as zeros or signs.
_MIN_MAGNITUDES = 4
_MIN_QUANTIZED_MAGNITUDES = 32
# Only this many nonzero values of each block are examined, because sorting them is slow.
_BLOCK_VALUES = 2**18
_EXAMINED_VALUES = 2**12


def compares_updates(round: int) -> bool:
    """Return True if the updates of this round are compared."""
    return round < _FIRST_ROUNDS or round % _INTERVAL == 0


def update_digest(update: NDArray[Any]) -> int:
    """A 64-bit digest of an uncompressed update, shape (Q,); 0 unless it `is_distinctive`."""
    if not is_distinctive(update):
        return 0
    return xxh3_64_intdigest(np.ascontiguousarray(update).data)


def is_distinctive(values: NDArray[Any], *, is_quantized: bool = False) -> bool:
    """Return True if different data would hardly ever give these values, of shape (k,)."""
    needed = _MIN_QUANTIZED_MAGNITUDES if is_quantized else _MIN_MAGNITUDES
    magnitudes: set[float] = set()
    for block in blocks(len(values), _BLOCK_VALUES):
        part = values[block]
        examined = part[part != 0][:_EXAMINED_VALUES]
        magnitudes.update(np.unique(np.abs(examined))[:needed].tolist())
        if len(magnitudes) >= needed:
            return True
    return False
