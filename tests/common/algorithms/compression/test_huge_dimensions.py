"""Coordinates above 2^32, checked with Python's integers. No vector of that length is needed."""

from math import gcd

import numpy as np
import pytest
from support.samples import draws, fresh_rng

from comlad.algorithms.compression import (
    Payload,
    RandomSparsification,
    RoundRobin,
    decode_indices,
    encode_indices,
)
from comlad.algorithms.compression._interface import scaled_floor
from comlad.rng import keyed_numbers
from comlad_server.training.stages.vectors import SparseCollector

KEY = bytes(range(16))
KEPT = 200
every_dimension = pytest.mark.parametrize("dimension", [2**32 - 1, 2**32, 7 * 10**9, 2**45 + 3])


@every_dimension
def test_rice_codes_keep_all_bits(dimension: int) -> None:
    indices = np.array([0, dimension // 3, dimension - 1])

    decoded = decode_indices(encode_indices(indices, dimension), len(indices), dimension)

    assert decoded.tolist() == indices.tolist()


@every_dimension
def test_the_server_keeps_all_bits_of_a_reply(dimension: int) -> None:
    indices = np.array([0, dimension - 1])
    collector = SparseCollector(shares_indices=False)

    collector.add([0], [Payload(np.ones(2, np.float32), b"", indices)])

    assert collector.take([0]).rows[0].indices.tolist() == indices.tolist()


@every_dimension
def test_a_random_mask_follows_the_protocol(dimension: int) -> None:
    expected = {number * dimension >> 64 for number in keyed_numbers(KEY, KEPT).tolist()}

    mask = RandomSparsification(KEPT, index="common").mask(dimension, KEY)

    assert mask.tolist() == sorted(expected)


@every_dimension
def test_a_device_draws_from_all_coordinates(dimension: int) -> None:
    indices = RandomSparsification(KEPT).draw_indices(dimension, draws())

    assert 0.9 * dimension < indices[-1] < dimension


@every_dimension
def test_round_robin_keeps_one_coordinate_of_each_cell(dimension: int) -> None:
    mask = RoundRobin(KEPT).mask(dimension, KEY)

    assert 0 <= RoundRobin(1).mask(dimension, KEY).item() < dimension
    for cell, index in enumerate(mask.tolist()):
        assert cell * dimension // KEPT <= index < (cell + 1) * dimension // KEPT


@every_dimension
def test_cell_boundaries_are_exact_if_products_overflow(dimension: int) -> None:
    count = dimension // 2 + 1
    cells = np.append([0, 1], np.arange(count - KEPT, count + 1))

    boundaries = scaled_floor(cells, dimension, count)

    assert boundaries.tolist() == [cell * dimension // count for cell in cells.tolist()]


def test_cell_boundaries_are_exact_where_floats_round_across_an_integer() -> None:
    rng = fresh_rng()

    for factor, divisor in rng.integers(2**40, 2**41, (20, 2)).tolist():
        multiples = divisor * np.arange(1, 100)
        # n · factor / divisor is just below an integer for this n.
        just_below = -pow(factor, -1, divisor) % divisor if gcd(factor, divisor) == 1 else 0
        numbers = np.append(just_below, multiples)

        floors = scaled_floor(numbers, factor, divisor)

        assert floors.tolist() == [number * factor // divisor for number in numbers.tolist()]


def test_a_product_of_exactly_two_to_the_63rd_does_not_wrap_around() -> None:
    assert scaled_floor(np.array([2**31]), 2**32, 2**31).tolist() == [2**32]


def test_round_robin_allows_more_cells_times_coordinates_than_64_bits_hold() -> None:
    mask = RoundRobin(2**17).mask(2**46, KEY)

    assert np.array_equal(mask >> 29, np.arange(2**17))
