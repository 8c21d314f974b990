"""Blocks: the unit of work on a long vector.

A block is a range of consecutive coordinates. Code that works on one block at a time needs only
temporary arrays of that size, which stay in the CPU cache, however large the model is.

Blocks depend only on the vector's length, never on the machine or the number of threads. A sum over
blocks is therefore bitwise reproducible.
"""

from collections.abc import Iterator

# The default number of values in a block. It determines how sums over blocks are rounded.
BLOCK_VALUES = 2**15


def blocks(length: int, size: int = BLOCK_VALUES, *, multiple_of: int = 1) -> Iterator[slice]:
    """Split `length` coordinates into consecutive slices. Only the last one can be shorter.

    Args:
        length: The length of the vector. No slice extends beyond it.
        size: The number of coordinates in a block.
        multiple_of: Round `size` down to a positive multiple of this number, so that no block
            splits a unit such as a quantizer's chunk.
    """
    step = max(size // multiple_of, 1) * multiple_of
    for start in range(0, length, step):
        yield slice(start, min(start + step, length))
