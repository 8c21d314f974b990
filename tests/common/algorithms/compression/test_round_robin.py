"""Round-robin sparsification."""

from itertools import product
from math import ceil

import numpy as np
import pytest
from support.samples import fresh_rng, small
from support.simulated_rounds import simulate

from comlad.algorithms.compression import RoundRobin
from comlad.rng import keyed_numbers


@pytest.mark.parametrize(("length", "count"), [(1, 1), (10, 7), (1000, 74), (12, 3)])
def test_keeps_every_coordinate_once_per_cycle(length: int, count: int) -> None:
    turns = RoundRobin(count)

    masks = [turns.mask(length, turns.mask_key(1, 5 + t)) for t in range(ceil(length / count))]

    assert all(len(mask) == count and (np.diff(mask) > 0).all() for mask in masks)
    assert np.array_equal(np.unique(masks), np.arange(length))
    assert turns.alpha(length) == 1 / len(masks)


@pytest.mark.parametrize("block", [3, 2**15])
def test_keeps_the_coordinates_that_the_protocol_defines(
    block: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("comlad.algorithms.compression._random_sparsification._BLOCK_CELLS", block)
    # Cells of up to 64 coordinates are computed in int8. In the last rounds, the sum wraps around.
    lengths = [7, 100, 447, 448, 454, 455, 888, 900, 10**6]
    rounds = [0, 9, 63, 64, 125, 2**31 - 1, 2**31, 2**32 - 1]

    for length, t in product(lengths, rounds):
        run_key = fresh_rng(length + block).bytes(12)
        numbers = keyed_numbers(run_key + bytes(4), 4).tolist()
        h = [half for m in numbers for half in (m % 2**32, m >> 32)]
        c = [j * length // 7 for j in range(8)]

        mask = RoundRobin(7).mask(length, run_key + t.to_bytes(4, "little"))

        expected = [c[j] + (h[j] // 2 + t) % 2**32 % (c[j + 1] - c[j]) for j in range(7)]
        assert mask.tolist() == expected
        assert not mask.flags.writeable  # all replies of a round share it


def test_each_seed_has_its_own_masks() -> None:
    keys = {RoundRobin(7).mask_key(seed, round=5) for seed in range(3)}

    assert len(keys) == 3


def test_alpha_includes_rounding() -> None:
    assert RoundRobin(3, "bfloat16").alpha(10) == (1 - 2.0**-16) / 4


def test_a_run_changes_different_coordinates_in_each_round() -> None:
    prepared = small(compressor={"kind": "round-robin", "keep": 2}, estimator={"kind": "ef14"})

    assert [np.count_nonzero(state.model) for state, _ in simulate(prepared)] == [2, 4, 6]
