"""Compressing and reading many vectors at once gives the same result as one at a time."""

import tracemalloc
from collections.abc import Sequence
from functools import partial
from typing import Any

import numpy as np
import pytest
from support.expected_errors import raises
from support.samples import fresh_rng

from comlad.algorithms.compression import (
    Compressor,
    CompressorCapabilities,
    Draws,
    Payload,
    Qsgd,
    RandomSparsification,
    RoundRobin,
    TopK,
    compress_all,
    encode_indices,
    mask_for,
    read_all,
)
from comlad.algorithms.compression._chain import Chain
from comlad.errors import MessageError
from comlad.rng import DeviceRandomStream, device_generator, reset_generator

DATA_INDEPENDENT: list[Any] = [
    RandomSparsification(0.3),
    RandomSparsification(0.02, dtype="float64", scaled=False),
    RandomSparsification(0.9, dtype="float16"),
    RandomSparsification(0.3, index="seeded", dtype="bfloat16"),
    RoundRobin(0.3),
    Chain(RandomSparsification(0.3), Qsgd(3)),
]
OTHERS: list[Any] = [TopK(0.3), TopK(0.3, "bfloat16", 16), Chain(TopK(0.1), Qsgd(3)), Qsgd(3)]


def shared_draws(count: int) -> list[Draws]:
    """Draws that share one generator, as the devices of a process do."""
    generator = device_generator(bytes(16), DeviceRandomStream.COMPRESSION, 0)
    keys = [bytes([device]) * 16 for device in range(count)]
    return [
        Draws(partial(reset_generator, generator, key, DeviceRandomStream.COMPRESSION, 1), key)
        for key in keys
    ]


def contents(payloads: Sequence[Payload]) -> list[tuple[bytes, bytes, list[float], Any]]:
    return [
        (bytes(p.value_bytes), p.index_bytes, p.values.tolist(), np.asarray(p.indices).tolist())
        for p in payloads
    ]


@pytest.mark.parametrize("compressor", [*DATA_INDEPENDENT, *OTHERS], ids=repr)
def test_batch_equals_single_vectors(
    compressor: Compressor, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("comlad.algorithms.compression._interface._BATCH_COORDINATES", 600)

    for dimension in (50, 256, 257, 601):  # one batch, a short last batch, and batches of one
        rows = fresh_rng().normal(size=(5, dimension))
        vectors = [row.astype(np.float32) if i % 3 else row for i, row in enumerate(rows)]
        masks = [mask_for(compressor, dimension, draws.mask_key) for draws in shared_draws(5)]

        payloads = compress_all(compressor, vectors, shared_draws(5))
        messages = [(payload.value_bytes, payload.index_bytes) for payload in payloads]

        expected = contents(list(map(compressor.compress, vectors, shared_draws(5), strict=True)))
        assert contents(payloads) == expected
        assert contents(read_all(compressor, messages, dimension, masks)) == expected


def test_a_batch_has_as_many_vectors_as_fit_into_65536_coordinates() -> None:
    sizes = []

    def compress_batch(vectors: Sequence[Any], _: Sequence[Draws]) -> Sequence[Any]:
        sizes.append(len(vectors))
        return vectors

    members = {
        "capabilities": CompressorCapabilities(compresses_batches=True),
        "compress_batch": staticmethod(compress_batch),
    }
    compressor = type("Custom", (), members)()

    compress_all(compressor, [np.empty(2**15)] * 3, shared_draws(3))
    compress_all(compressor, [np.empty(2**16 + 1)] * 2, shared_draws(2))

    assert sizes == [2, 1, 1, 1]


@pytest.mark.parametrize("compressor", [TopK(2), RoundRobin(2), Qsgd(3)], ids=repr)
def test_checks_the_size_of_every_message_in_a_batch(compressor: Compressor) -> None:
    payload = compressor.compress(np.ones(6), shared_draws(1)[0])
    good = (bytes(payload.value_bytes), payload.index_bytes)
    masks = [mask_for(compressor, 6, bytes(16))] * 3

    with raises("wrong-size", "values", MessageError):
        read_all(compressor, [good, (good[0] + bytes(4), good[1]), good], 6, masks)
    with raises("wrong-size", "indices", MessageError) as caught:
        read_all(compressor, [good, (good[0], b"\1" * 9), good], 6, masks)
    caught.match("got 9")
    assert payload.index_bytes or caught.match("expected 0 bytes")


def test_accepts_an_empty_batch() -> None:
    assert compress_all(TopK(3), [], []) == read_all(TopK(3), [], 10, []) == []


@pytest.mark.parametrize(
    ("codes", "code"),
    [
        ([b"\x07", b"\x1f"], "wrong-size"),  # 3 + 5 indices
        ([b"\x1f", b"\x07"], "wrong-size"),
        ([b"", b"\xff"], "wrong-size"),
        ([b"\x0f", b"\x07"], "wrong-size"),
        ([b"\x07", b"\x3e"], "wrong-size"),
        ([b"\x0f", b"\x0f\x01"], "wrong-size"),
        ([b"\x47", b"\x0f"], "invalid-value"),  # index 6
        ([b"\x0f", b"\x47"], "invalid-value"),
        ([b"\x0f", b"\x00"], "invalid-value"),
    ],
)
def test_rejects_a_batch_with_malformed_indices(codes: list[bytes], code: Any) -> None:
    with raises(code, "indices", MessageError):
        read_all(TopK(4), [(bytes(16), indices) for indices in codes], 6, [None, None])


@pytest.mark.parametrize("method", ["compress", "draw_indices", "read", "read_indices"])
def test_calls_the_override_of_a_subclass(method: str) -> None:
    calls = []

    def spy(self: Any, *arguments: Any) -> Any:
        calls.append(method)
        return getattr(RandomSparsification, method)(self, *arguments)

    def round_trip(compressor: Compressor) -> Any:
        payloads = compress_all(compressor, [np.arange(10.0)] * 2, shared_draws(2))
        messages = [(payload.value_bytes, payload.index_bytes) for payload in payloads]
        return contents(read_all(compressor, messages, 10, [None] * 2))

    builtin = RandomSparsification(3)
    custom = type("Custom", (RandomSparsification,), {method: spy})(3)

    assert round_trip(custom) == round_trip(builtin)
    assert calls == [method] * 2
    assert round_trip(Chain(custom, Qsgd(3))) == round_trip(Chain(builtin, Qsgd(3)))
    assert len(calls) == (2 if method == "read" else 4)  # in a chain, stage 2 reads the values


@pytest.mark.parametrize(
    ("capability", "method"),
    [
        ("compresses_batches", "compress_batch"),
        ("reads_batches", "read_batch"),
        ("reads_index_batches", "read_indices_batch"),
    ],
)
def test_a_declared_batch_method_gets_all_devices_at_once(capability: str, method: str) -> None:
    sizes = []

    def spy(self: Any, batch: Any, *arguments: Any, **options: Any) -> Any:
        sizes.append(len(batch))
        return getattr(TopK, method)(self, batch, *arguments, **options)

    members = {method: spy, "capabilities": CompressorCapabilities(**{capability: True})}
    custom = type("Custom", (TopK,), members)(3)

    for compressor in (custom, Chain(custom, Qsgd(3))):
        payloads = compress_all(compressor, [np.ones(10)] * 2, shared_draws(2))
        read_all(compressor, [(p.value_bytes, p.index_bytes) for p in payloads], 10, [None] * 2)

    assert set(sizes) == {2}
    assert len(sizes) == (1 if method == "read_batch" else 2)  # a chain reads its own values


def test_long_vectors_are_neither_stacked_nor_copied() -> None:
    vector = fresh_rng().normal(size=10**5)
    sources = shared_draws(3)

    tracemalloc.start()
    compress_all(TopK(10), [vector] * 3, sources)
    _, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()

    assert peak < 2.9 * vector.nbytes  # the magnitudes, and their partitioned copy


@pytest.mark.parametrize("indices", [[1, 1], [1, 10], [1]])
def test_checks_the_indices_that_a_subclass_reads(indices: list[int]) -> None:
    first = type("Custom", (TopK,), {"read_indices": lambda *_: np.array(indices)})(2)

    for compressor in (first, Chain(first, Qsgd(3))):
        values = compressor.compress(np.ones(10), shared_draws(1)[0]).value_bytes
        with raises(
            "invalid-value" if len(indices) == 2 else "wrong-size", "indices", MessageError
        ):
            read_all(compressor, [(values, encode_indices(np.arange(2), 10))], 10, [None])
