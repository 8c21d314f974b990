"""The Rice code of indices: its encoding, its size, and invalid codes."""

from contextlib import suppress
from itertools import pairwise, product
from math import comb, log2

import numpy as np
import pytest
from support.samples import fresh_rng

from comlad.algorithms.compression import (
    decode_indices,
    encode_indices,
    max_index_bytes,
    mean_index_bytes,
)
from comlad.algorithms.compression._rice import decode_rows, encode_rows, rice_parameter
from comlad.algorithms.compression._sparse_encoding import subset_bits
from comlad.errors import MessageError


def code_by_hand(indices: list[int], dimension: int) -> bytes:
    """The Rice code as defined in docs/reference/protocol.md."""
    width = rice_parameter(dimension, len(indices))
    gaps = [index - before - 1 for before, index in pairwise([-1, *indices])]
    bits = [gap >> place & 1 for gap in gaps for place in range(width)]
    for gap in gaps:
        bits += [0] * (gap >> width) + [1]
    return np.packbits(np.array(bits, bool), bitorder="little").tobytes()


@pytest.mark.parametrize("dimension", [1, 9, 100, 1000, 10**5, 2**32 - 1])
def test_agrees_with_the_definition(dimension: int) -> None:
    for kept in {min(count, dimension) for count in (0, 1, 2, 30, 48, 49, 300)}:
        drawn = np.sort(fresh_rng().choice(dimension, kept, replace=False))
        for indices in (drawn, np.arange(kept), np.arange(dimension - kept, dimension)):
            code = encode_indices(indices, dimension)

            assert code == code_by_hand(indices.tolist(), dimension)
            assert decode_indices(code, kept, dimension).tolist() == indices.tolist()
            assert len(code) <= max_index_bytes(dimension, kept)
        assert not kept or len(code) == max_index_bytes(dimension, kept)  # of the last indices


def test_encodes_the_example_of_the_protocol() -> None:
    assert encode_indices(np.array([2, 7, 9]), 10).hex(" ") == "94 01"


@pytest.mark.parametrize("dimension", [5, 40, 3000])
@pytest.mark.parametrize("max_string_bytes", [0, 2**31 - 1])  # the path of a huge code, or not
def test_rows_are_coded_like_single_vectors(
    dimension: int, max_string_bytes: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("comlad.algorithms.compression._rice._MAX_STRING_BYTES", max_string_bytes)

    for kept in (0, 1, 2, 5):
        drawn = np.sort(fresh_rng().choice(dimension, kept, replace=False))
        rows = np.array([np.arange(kept), np.arange(dimension - kept, dimension), drawn])
        rows.flags.writeable = False

        codes = encode_rows(rows, dimension)

        assert codes == [code_by_hand(row, dimension) for row in rows.tolist()]
        assert decode_rows(codes, kept, dimension).tolist() == rows.tolist()


@pytest.mark.parametrize(("dimension", "kept"), [(6, 0), (6, 1), (6, 4), (10, 3)])
def test_accepts_one_encoding_of_each_subset_and_nothing_else(dimension: int, kept: int) -> None:
    subsets = []
    second_bytes = (0, 1, 2) if max_index_bytes(dimension, kept) == 2 else ()
    codes = [(), (0, 0), (15, 0), (7, 1), *product(range(256)), *product(range(256), second_bytes)]

    for code in set(map(bytes, codes)):
        with suppress(MessageError):
            subsets.append(indices := decode_indices(code, kept, dimension))
            assert encode_indices(indices, dimension) == code

    assert len(subsets) == comb(dimension, kept)


def test_rejects_an_oversized_code_before_reading_it() -> None:
    with pytest.raises(MessageError, match="at most 2 bytes"):
        decode_indices(b"\xff" * 3, 3, 10)


def test_memory_does_not_depend_on_a_claimed_count() -> None:
    with pytest.raises(MessageError, match="but got 0"):
        decode_indices(b"\xff", 2**40, 2**50)


@pytest.mark.parametrize("kept", [100, 10_000, 50_000])
def test_encodes_random_subsets_near_their_entropy(kept: int) -> None:
    indices = np.sort(fresh_rng().choice(10**5, kept, replace=False))

    size = len(encode_indices(indices, 10**5))

    assert 8 * size <= 1.03 * subset_bits(10**5, kept)
    assert size == pytest.approx(mean_index_bytes(10**5, kept), rel=0.005, abs=1)


@pytest.mark.parametrize("dimension", [2, 10, 200])
def test_rice_parameter_is_nearly_optimal(dimension: int) -> None:
    """Mean size over all subsets; less precise for few indices, whose gaps are not geometric."""
    for kept in sorted({1, *range(2, dimension, max(1, dimension // 15)), dimension}):
        bits = {width: rice_bits(dimension, kept, width) for width in range(11)}

        chosen = bits[rice_parameter(dimension, kept)]

        assert chosen <= min(bits.values()) * (1.01 if kept >= 20 else 1.11)


def test_rice_parameter_follows_the_protocol() -> None:
    sizes = [(dimension, kept) for dimension in range(1, 70) for kept in range(1, dimension + 1)]

    for dimension, kept in (*sizes, (10**6, 10**4), (2**32 - 1, 1), (2**32 - 1, 2**32 - 1)):
        width = rice_parameter(dimension, kept)

        assert 27 * kept * 2 ** (width + 1) > 13 * (2 * dimension - kept)
        assert width == 0 or 27 * kept * 2**width <= 13 * (2 * dimension - kept)


@pytest.mark.parametrize("dimension", [1, 300])
def test_subset_bits_agree_with_exact_binomials(dimension: int) -> None:
    for kept in range(dimension + 1):
        expected = log2(comb(dimension, kept))
        assert subset_bits(dimension, kept) == pytest.approx(expected, abs=1e-9)


def rice_bits(dimension: int, kept: int, width: int) -> float:
    """Mean size in a Rice code: a gap minus 1 is at least m in C(Q − m, k) subsets."""
    whole = comb(dimension, kept)
    above = range(2**width, dimension - kept + 1, 2**width)
    return kept * (1 + width + sum(comb(dimension - m, kept) / whole for m in above))
