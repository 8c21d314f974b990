"""Encoding and decoding in blocks gives the bytes and the numbers of the whole vector."""

from collections.abc import Callable, Iterable
from functools import partial
from itertools import pairwise, product
from typing import Any
from unittest.mock import Mock

import numpy as np
import pytest
from support.expected_errors import raises
from support.samples import dense, draws, fresh_rng

from comlad.algorithms.compression import (
    ChunkQuantization,
    Compressor,
    CompressorCapabilities,
    Draws,
    Identity,
    Qsgd,
    RandomSparsification,
    RoundRobin,
    TopK,
    blocks_to_check,
    chain_compressors,
    compressor_input,
    decodes_in_blocks,
    encode_blocks,
    lazy_decoded,
    mask_for,
    read_encoded,
    read_signs,
)
from comlad.arrays.lazy import LazyVector
from comlad.errors import MessageError

MODULE = "comlad.algorithms.compression._blockwise"
BLOCK = 40  # not a multiple of any chunk size here, except 8
KEY = bytes(range(16))
CHUNKED = [
    ChunkQuantization(1, chunk=24),
    ChunkQuantization(2, chunk=16),
    ChunkQuantization(4, chunk=48),
    ChunkQuantization(8, chunk=8),
]
SEPARABLE: list[Compressor] = [*CHUNKED, Identity("bfloat16")]
INFINITY = b"\x80\x7f"  # as bfloat16


@pytest.fixture(autouse=True)
def small_blocks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(f"{MODULE}._BLOCK_VALUES", BLOCK)
    monkeypatch.setattr(f"{MODULE}._CHECKED_VALUES", BLOCK)
    monkeypatch.setattr(f"{MODULE}.is_large", lambda length, _: length > BLOCK)


def vector_of(length: int) -> Any:
    """Random values, among them single zeros and a whole chunk of zeros."""
    vector = fresh_rng(length).standard_normal(length, np.float32)
    vector[3::7] = 0
    vector[48:96] = 0
    return vector


def odd_round() -> Draws:
    return Draws(fresh_rng, KEY, round=3)


def message_of(compressor: Compressor, length: int) -> tuple[bytes, bytes]:
    payload = compressor.compress(vector_of(length), odd_round())
    return bytes(payload.value_bytes), payload.index_bytes


@pytest.mark.parametrize("quantizer", [*SEPARABLE, Identity("float32")], ids=repr)
def test_blocks_have_the_bytes_and_values_of_the_whole_vector(quantizer: Compressor) -> None:
    for length in (0, 1, BLOCK, BLOCK + 1, 96, 101):
        vector = vector_of(length)
        whole = quantizer.compress(vector, odd_round())

        payload = encode_blocks(quantizer, vector.__getitem__, length, odd_round())

        assert payload.value_bytes == bytes(whole.value_bytes)
        assert len(payload.values) == length
        assert payload.values[:].tobytes() == whole.values.tobytes()


def test_a_long_vector_is_never_in_memory_as_a_whole() -> None:
    requested = []

    def values_of(block: slice) -> Any:
        requested.append((block.start, block.stop))
        return np.ones(block.stop - block.start)

    short = encode_blocks(ChunkQuantization(2, chunk=16), values_of, BLOCK, draws())
    long = encode_blocks(ChunkQuantization(2, chunk=16), values_of, 70, draws())

    assert requested == [(0, BLOCK), (0, 32), (32, 64), (64, 70)]
    assert isinstance(short.values, np.ndarray)
    assert not isinstance(long.values, np.ndarray)


@pytest.mark.parametrize("quantizer", SEPARABLE, ids=repr)
def test_any_slice_of_encoded_values_equals_that_of_the_decoded_ones(quantizer: Compressor) -> None:
    message = message_of(quantizer, 101)
    decoded = quantizer.read(*message, 101, None).values

    encoded = read_encoded(quantizer, message, 101, None).values

    for start, stop in product((0, 1, 47, 48, 100, 101), (0, 1, 47, 48, 49, -1, 500)):
        assert encoded[start:stop].tobytes() == decoded[start:stop].tobytes()
        assert encoded[start:stop].dtype == np.float32


def test_a_slice_checks_only_its_own_bytes() -> None:
    data = bytes.fromhex("803f 0080 0040")  # 1, the invalid −0, and 2
    values = read_encoded(Identity("bfloat16"), (data, b""), 3, None).values

    assert [*values[:1], *values[2:]] == [1, 2]
    with raises("invalid-value", "values", MessageError):
        _ = values[1:2]


def test_a_spooled_message_leaves_memory_after_each_slice(monkeypatch: pytest.MonkeyPatch) -> None:
    released: list[memoryview] = []
    monkeypatch.setattr(f"{MODULE}.release", released.append)
    data = bytes(6)

    _ = read_encoded(Identity("bfloat16"), (data, b""), 3, None).values[1:]

    assert [view.obj for view in released] == [data]


@pytest.mark.parametrize(
    "stages",
    [
        [Qsgd(3)],
        [TopK(45)],
        [Identity("bfloat16")],
        [TopK(45), ChunkQuantization(2, chunk=8)],
        [RoundRobin(45), Identity("bfloat16")],
    ],
    ids=repr,
)
def test_a_lazily_decoded_payload_equals_the_dense_vector(stages: list[Compressor]) -> None:
    compressor = chain_compressors(stages)
    message = message_of(compressor, 101)
    mask = mask_for(compressor, 101, KEY)
    expected = dense(compressor.read(*message, 101, mask), 101)

    payload = read_encoded(compressor, message, 101, mask)

    assert (payload.value_bytes, payload.index_bytes) == message
    lazy = lazy_decoded(payload, 101, np.dtype(np.float64))
    parts = [lazy[start:stop] for start, stop in pairwise([0, 1, 1, 37, 60, 70, 101])]
    assert {part.dtype for part in parts} == {np.dtype(np.float64)}
    assert np.array_equal(np.concatenate(parts), expected)


@pytest.mark.parametrize("is_chain", [False, True])
def test_rejects_more_or_fewer_bytes_before_decoding(is_chain: bool) -> None:
    compressor = chain_compressors([TopK(5)] * is_chain + [ChunkQuantization(2)])
    values, indices = message_of(compressor, 9)

    for wrong in (b"", values[:-1], values + b"\0"):
        with raises("wrong-size", "values", MessageError):
            read_encoded(compressor, (wrong, indices), 9, None)
    with raises("wrong-size", "indices", MessageError) as caught:
        read_encoded(compressor, (values, indices + b"\1"), 9, None)
    assert is_chain or caught.match("expected 0 bytes")


class TestBlocksToCheck:
    def covered(self, values: Any) -> list[int]:
        coordinates = range(len(values))
        return [index for block in blocks_to_check(values) for index in coordinates[block]]

    def test_are_all_blocks_unless_the_bytes_prove_anything(self) -> None:
        declared = {"capabilities": CompressorCapabilities(separable=True)}
        without_proof = type("Custom", (Identity,), declared)("bfloat16")
        encoded = read_encoded(without_proof, (bytes(202), b""), 101, None).values

        assert self.covered(np.zeros(101)) == self.covered(encoded) == list(range(101))

    @pytest.mark.parametrize("quantizer", SEPARABLE, ids=repr)
    def test_are_none_of_an_honest_reply(self, quantizer: Compressor) -> None:
        values = read_encoded(quantizer, message_of(quantizer, 101), 101, None).values

        assert self.covered(values) == []

    @pytest.mark.parametrize(
        ("quantizer", "index", "block"),
        [
            (Identity("bfloat16"), 39, range(40)),
            (Identity("bfloat16"), 100, range(80, 101)),
            (ChunkQuantization(2, chunk=16), 32, range(32, 64)),
            (ChunkQuantization(2, chunk=16), 100, range(96, 101)),
        ],
    )
    @np.errstate(invalid="ignore")
    def test_are_those_with_huge_values(self, quantizer: Any, index: int, block: range) -> None:
        vector = vector_of(101)
        vector[index] = np.inf if isinstance(quantizer, Identity) else 1e38
        message = (quantizer.compress(vector, draws()).value_bytes, b"")

        assert self.covered(read_encoded(quantizer, message, 101, None).values) == list(block)

    @pytest.mark.parametrize("quantizer", SEPARABLE, ids=repr)
    def test_skip_only_bytes_that_decode_to_finite_values(self, quantizer: Compressor) -> None:
        def passes(check: Callable[[], bool]) -> bool:
            try:
                return check()
            except MessageError:
                return False

        def is_finite(values: Any, parts: Iterable[slice]) -> bool:
            return all(np.isfinite(values[part]).all() for part in parts)

        honest, _ = message_of(quantizer, 7)
        # These bfloat16 codes lie around 2^120, 2^128/127, infinity and −0.
        codes = [0, 0x7B7F, 0x7C02, 0x7F7F, 0x7F80, 0x8000, 0xFFFF]
        verdicts = set()
        for pair, last_byte in product(product(codes, codes), (0x07, 0xFF)):
            scales = np.array(pair, "<u2").tobytes()
            data = (scales + honest[4:])[: len(honest) - 1] + bytes([last_byte])
            values = read_encoded(quantizer, (data, b""), 7, None).values

            verdict = passes(partial(is_finite, values, blocks_to_check(values)))

            assert verdict == passes(partial(is_finite, values, [slice(7)]))
            verdicts.add(verdict)
        assert verdicts == {False, True}


@pytest.mark.parametrize("quantizer", CHUNKED, ids=repr)
class TestSigns:
    def test_are_those_of_the_decoded_values(self, quantizer: ChunkQuantization) -> None:
        for length in (1, BLOCK, BLOCK + 1, 101):
            message = message_of(quantizer, length)
            expected = np.sign(quantizer.read(*message, length, None).values)

            signs = read_signs(quantizer, message, length, None).values

            assert signs[:].tolist() == expected.tolist()
            assert signs[:].dtype == signs[:0].dtype == np.int8
            assert isinstance(signs, np.ndarray) == (length <= BLOCK)

    def test_of_a_chain_keep_their_indices(self, quantizer: ChunkQuantization) -> None:
        chain = chain_compressors([TopK(2), quantizer])
        payload = chain.compress(np.array([1.0, -5, 2, 6]), draws())

        signs = read_signs(chain, (payload.value_bytes, payload.index_bytes), 4, None)

        assert dense(signs, 4).tolist() == [0, -1, 0, 1]

    def test_are_rejected_if_the_last_chunk_is_not_finite(
        self, quantizer: ChunkQuantization
    ) -> None:
        for length in (7, 101):
            data = bytearray(message_of(quantizer, length)[0])
            scales, _ = quantizer.byte_ranges(length, slice(0, length))
            data[scales.stop - 2 : scales.stop] = INFINITY

            with raises("not-finite", "values", MessageError):
                read_signs(quantizer, (bytes(data), b""), length, None)


@pytest.mark.parametrize("length", [4, 100])
def test_rejects_the_signs_of_values_that_overflow_despite_finite_scales(length: int) -> None:
    quantizer = ChunkQuantization(2, chunk=256)
    data = bytes.fromhex("7f7f 7f7f") + bytes(length // 4 - 1) + b"\xc0"  # the last is −(a + s)

    with raises("not-finite", "values", MessageError):
        read_signs(quantizer, (data, b""), length, None)


@pytest.mark.parametrize(
    ("stages", "in_blocks"),
    [
        ([Identity("float32")], False),
        ([TopK(2, "float64")], False),
        ([Identity("float16")], False),
        ([Identity("bfloat16")], True),
        ([TopK(2), Qsgd(1)], False),
        ([TopK(2), ChunkQuantization()], True),
    ],
)
def test_the_last_stage_decides_how_values_are_converted(
    stages: list[Compressor], in_blocks: bool
) -> None:
    compressor = chain_compressors(stages)

    assert decodes_in_blocks(compressor) == in_blocks


def test_a_lazy_vector_stays_lazy_only_for_compressors_that_index_it() -> None:
    vector = vector_of(101)
    lazy = LazyVector.of(vector)
    indexing: list[Compressor] = [
        ChunkQuantization(2, chunk=8),
        TopK(30, chunk=8),
        RoundRobin(30),
        chain_compressors([RandomSparsification(30), Qsgd(3)]),
    ]

    for compressor in (*indexing, TopK(30), Qsgd(3)):
        given = compressor_input(compressor, lazy)

        assert isinstance(given, LazyVector) == (compressor in indexing)
        assert compressor.compress(given, odd_round()).value_bytes == message_of(compressor, 101)[0]
        assert compressor_input(compressor, vector) is vector


@pytest.mark.parametrize(("chunk", "lengths"), [(8, [24, 24, 16, 6]), (32, [32, 32, 6])])
def test_chunked_top_k_reads_a_few_chunks_at_a_time(
    chunk: int, lengths: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("comlad.algorithms.compression._chunk_quantization._BLOCK_VALUES", 30)
    compute = Mock(side_effect=vector_of(70).__getitem__)
    lazy: Any = LazyVector(70, np.dtype(np.float32), compute)

    TopK(30, chunk=chunk).compress(lazy, draws())

    *blocks, _ = (call.args[0] for call in compute.call_args_list)  # the last gathers the values
    assert [block.stop - block.start for block in blocks] == lengths


def test_the_smallest_positive_scale_has_signs() -> None:
    signs = read_signs(
        ChunkQuantization(1, chunk=8), (bytes.fromhex("0100 0000 01 01"), b""), 9, None
    )

    assert signs.values.tolist() == [-1, *[1] * 7, 0]
