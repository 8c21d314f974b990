"""Uniformly random subsets of a vector's coordinates, drawn by a device or from a key."""

from collections.abc import Sequence
from functools import lru_cache

import numpy as np
from numpy.random import Generator
from numpy.typing import NDArray

from comlad.compression._payload import Rows
from comlad.compression._protocol import Draws
from comlad.rng import keyed_numbers

# Up to this length, drawing one number per coordinate and partitioning is fastest.
_SHORT = 2**8
_POSITIONS = np.arange(_SHORT)


def draw_subsets(draws: Sequence[Draws], dimension: int, count: int) -> Rows:
    """Draw `count` of `dimension` indices for each device, ascending."""
    if dimension > _SHORT:
        return [_draw_from_many(own.rng, dimension, count) for own in draws]
    uniforms = np.empty((len(draws), dimension))
    for row, own in enumerate(draws):
        own.rng.random(out=uniforms[row])
    # The uniforms have 53 bits, which leaves 8 for the index. Partitioning these integers is up to
    # 15 times as fast as argpartition.
    keys = (uniforms * 2.0**61).astype(np.int64)
    keys |= _POSITIONS[:dimension]
    keys.partition(count - 1)
    indices = keys[:, :count] & _SHORT - 1
    indices.sort()
    return indices


def _draw_from_many(rng: Generator, dimension: int, count: int) -> NDArray[np.int64]:
    indices = rng.choice(dimension, count, replace=False, shuffle=False)
    return np.sort(indices.astype(np.uint32)).astype(np.int64)  # uint32 sorts twice as fast


# Cached because all devices of a process, and a simulated server, use the same common mask.
@lru_cache(maxsize=2)
def keyed_subset(key: bytes, dimension: int, count: int, parts: int) -> NDArray[np.int64]:
    """The `count` of `dimension` indices that a 16-byte key determines; ascending, read-only.

    Each of the `parts` equal segments gets the same indices; docs/reference/protocol.md defines how
    they are drawn. For a small `count`, time and memory do not depend on `dimension`.
    """
    length = dimension // parts
    chosen = _keyed_indices(key, length, count // parts)
    subset = (chosen + length * np.arange(parts)[:, None]).reshape(-1)
    subset.flags.writeable = False
    return subset


def _keyed_indices(key: bytes, length: int, count: int) -> NDArray[np.int64]:
    if count <= length // 2:
        return _first_distinct(key, length, count)
    chosen = np.ones(length, bool)
    chosen[_first_distinct(key, length, length - count)] = False
    return np.flatnonzero(chosen)


def _first_distinct(key: bytes, length: int, count: int) -> NDArray[np.int64]:
    """The first `count` distinct indices in the key's random sequence, ascending."""
    if not count:
        return np.zeros(0, np.int64)
    # The expected number of draws that yield `count` distinct indices, plus a margin.
    numbers = int(-length * np.log1p(-count / length) + 4 * np.sqrt(count)) + 16
    while True:
        # Pack each index and its position in the sequence into one integer, for a fast sort.
        pairs = _scale(keyed_numbers(key, numbers), length) << np.uint64(32)
        pairs |= np.arange(numbers, dtype=np.uint64)
        pairs.sort()
        indices = pairs >> np.uint64(32)
        first = np.ones(numbers, bool)
        np.not_equal(indices[1:], indices[:-1], out=first[1:])
        pairs, indices = pairs[first], indices[first]
        if len(indices) >= count:
            break
        numbers *= 2
    if len(indices) > count:
        positions = pairs & np.uint64(2**32 - 1)
        indices = indices[positions <= np.partition(positions, count - 1)[count - 1]]
    return indices.astype(np.int64)


def _scale(numbers: NDArray[np.uint64], length: int) -> NDArray[np.uint64]:
    """floor(m · length / 2^64) for each number m; `length` must be below 2^32."""
    half, factor = np.uint64(32), np.uint64(length)
    low = (numbers & np.uint64(2**32 - 1)) * factor >> half
    scaled: NDArray[np.uint64] = ((numbers >> half) * factor + low) >> half
    return scaled
