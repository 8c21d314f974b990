"""Masks drawn from a key, as docs/reference/protocol.md defines them."""

from collections.abc import Iterator
from functools import partial
from itertools import count, product
from math import comb

import numpy as np
import pytest
from numpy.random import Philox
from support.samples import fresh_rng

from comlad.algorithms.compression._random_sparsification import keyed_subset
from comlad.arrays.blocks import blocks

pytestmark = pytest.mark.central

KEY = bytes(range(16))


def mask_by_hand(key: bytes, dimension: int, kept: int) -> list[int]:
    """One number after the other into a set, in Python's integers."""
    philox = Philox(key=np.frombuffer(key, "<u8"), counter=0)
    chosen: set[int] = set()
    while len(chosen) < min(kept, dimension - kept):
        chosen.add(int(philox.random_raw()) * dimension >> 64)
    return sorted(chosen if kept <= dimension / 2 else set(range(dimension)) - chosen)


@pytest.mark.parametrize("length", [1, 2, 9, 10, 64, 333])
def test_equals_the_mask_drawn_one_by_one_in_each_part(
    length: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    small_blocks = partial(blocks, size=7)
    monkeypatch.setattr("comlad.algorithms.compression._random_sparsification.blocks", small_blocks)
    rng = fresh_rng(length)
    # The algorithm changes above a sixteenth of the coordinates, and above half of them.
    counts = {1, length // 16, length // 16 + 1, length // 2, length // 2 + 1, length - 1, length}

    for kept, parts in product(counts - {0}, (1, 2, 3)):
        key = rng.bytes(16)

        mask = keyed_subset(key, parts * length, parts * kept, parts)

        part_mask = mask_by_hand(key, length, kept)
        assert mask.tolist() == [
            part * length + each for part in range(parts) for each in part_mask
        ]
        assert mask.dtype == np.int64
        assert not mask.flags.writeable  # all devices of a process share it


@pytest.mark.parametrize(("dimension", "kept"), [(16_000, 1000), (2**32 - 1, 300)])
def test_equals_the_mask_drawn_one_by_one_for_long_vectors(dimension: int, kept: int) -> None:
    assert keyed_subset(KEY, dimension, kept, 1).tolist() == mask_by_hand(KEY, dimension, kept)


@pytest.mark.long
@pytest.mark.parametrize(("dimension", "kept"), [(6, 2), (6, 4)])
def test_selects_every_subset_equally_often(dimension: int, kept: int) -> None:
    rng = fresh_rng()
    rounds = 2000
    counts = dict[bytes, int]()

    for _ in range(rounds):
        mask = keyed_subset(rng.bytes(16), dimension, kept, 1).tobytes()
        counts[mask] = counts.get(mask, 0) + 1

    sets = comb(dimension, kept)
    expected = rounds / sets
    chi_square = sum((count - expected) ** 2 / expected for count in counts.values())
    assert len(counts) == sets
    assert abs(chi_square - (sets - 1)) <= 4.5 * np.sqrt(2 * (sets - 1))


def test_depends_on_every_bit_of_the_key() -> None:
    keys = [KEY] + [(int.from_bytes(KEY) ^ 1 << bit).to_bytes(16) for bit in range(128)]

    masks = {keyed_subset(key, 10**4, 10, 1).tobytes() for key in keys}

    assert len(masks) == len(keys)


@pytest.mark.parametrize(("dimension", "kept"), [(1000, 4), (100, 30), (101, 90)])
def test_equals_a_mask_from_philox_written_out(dimension: int, kept: int) -> None:
    numbers = philox_by_hand(KEY)

    chosen: dict[int, None] = {}
    while len(chosen) < min(kept, dimension - kept):
        chosen[next(numbers) * dimension >> 64] = None

    mask = keyed_subset(KEY, dimension, kept, 1).tolist()
    others = set(range(dimension)) - set(chosen)
    assert mask == sorted(chosen if kept <= dimension / 2 else others)


def test_philox_written_out_gives_the_published_numbers() -> None:
    """Known answers of Random123 (kat_vectors), for a key and a counter of zeros."""
    assert philox_block(bytes(16), 0) == [
        0x16554D9ECA36314C,
        0xDB20FE9D672D0FDC,
        0xD7E772CEE186176B,
        0x7E68B68AEC7BA23B,
    ]


def philox_by_hand(key: bytes) -> Iterator[int]:
    """The random numbers of a key, with counters from 1."""
    for counter in count(1):
        yield from philox_block(key, counter)


def philox_block(key: bytes, counter: int) -> list[int]:
    """Philox4x64-10 (Salmon et al., SC 2011) in Python's integers."""
    mask = 2**64 - 1
    block = [counter, 0, 0, 0]
    keys = [int.from_bytes(key[:8], "little"), int.from_bytes(key[8:], "little")]
    for _ in range(10):
        one = 0xD2E7470EE14C6C93 * block[0]
        two = 0xCA5A826395121157 * block[2]
        block = [
            (two >> 64) ^ block[1] ^ keys[0],
            two & mask,
            (one >> 64) ^ block[3] ^ keys[1],
            one & mask,
        ]
        keys = [keys[0] + 0x9E3779B97F4A7C15 & mask, keys[1] + 0xBB67AE8584CAA73B & mask]
    return block
