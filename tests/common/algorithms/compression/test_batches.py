"""Compressing and reading many vectors at once gives the same result as one at a time."""

import tracemalloc
from collections.abc import Sequence
from dataclasses import dataclass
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
    chain_stages,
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


@pytest.mark.parametrize("dimension", [100, 1000, 20_000])
@pytest.mark.parametrize("compressor", [*DATA_INDEPENDENT, *OTHERS], ids=repr)
def test_batch_equals_single_vectors(compressor: Compressor, dimension: int) -> None:
    rows = fresh_rng().normal(size=(7, dimension))
    vectors = [row.astype(np.float32) if i % 3 else row for i, row in enumerate(rows)]
    masks = [mask_for(compressor, dimension, draws.mask_key) for draws in shared_draws(7)]

    payloads = compress_all(compressor, vectors, shared_draws(7))
    messages = [(payload.value_bytes, payload.index_bytes) for payload in payloads]

    expected = contents(list(map(compressor.compress, vectors, shared_draws(7))))
    assert contents(payloads) == expected
    read = read_all(compressor, messages, dimension, masks)
    assert contents(read) == expected


def test_accepts_an_empty_batch() -> None:
    assert compress_all(TopK(3), [], []) == read_all(TopK(3), [], 10, []) == []


@pytest.mark.parametrize(
    ("codes", "code"),
    [
        ([b"\x07", b"\x1f"], "wrong-size"),  # 3 + 5 indices
        ([b"\x1f", b"\x07"], "wrong-size"),
        ([b"", b"\xff"], "wrong-size"),
        ([b"\x0f", b"\x07"], "wrong-size"),
        ([b"\x0f", b"\x0f\x01"], "wrong-size"),
        ([b"\x47", b"\x0f"], "invalid-value"),  # index 6
        ([b"\x0f", b"\x00"], "invalid-value"),
    ],
)
def test_rejects_a_batch_with_malformed_indices(codes: list[bytes], code: Any) -> None:
    with raises(code, "indices", MessageError):
        read_all(TopK(4), [(bytes(16), indices) for indices in codes], 6, [None, None])


def test_memory_does_not_grow_with_the_number_of_devices() -> None:
    vector = fresh_rng().normal(size=10**5)

    tracemalloc.start()
    compress_all(TopK(10), [vector] * 30, shared_draws(30))
    _, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()

    assert peak < 4 * vector.nbytes


@dataclass
class LazyVector:
    vector: Any
    accesses: int = 0

    def __len__(self) -> int:
        return len(self.vector)

    def __getitem__(self, indices: Any) -> Any:
        self.accesses += 1
        return self.vector[indices]


@pytest.mark.parametrize("compressor", DATA_INDEPENDENT, ids=repr)
def test_data_independent_sparsifiers_index_a_vector_once(compressor: Compressor) -> None:
    vectors = list(fresh_rng().normal(size=(3, 100)))
    lazy: list[Any] = [LazyVector(vector) for vector in vectors]

    payloads = compress_all(compressor, lazy, shared_draws(3))

    assert CompressorCapabilities.of(chain_stages(compressor)[0]).data_independent
    assert [vector.accesses for vector in lazy] == [1, 1, 1]
    assert contents(payloads) == contents(compress_all(compressor, vectors, shared_draws(3)))


@pytest.mark.parametrize("method", ["compress", "draw_indices", "read", "read_indices"])
def test_calls_the_override_of_a_subclass(method: str) -> None:
    calls = []

    def spy(self: Any, *arguments: Any) -> Any:
        calls.append(method)
        return getattr(RandomSparsification, method)(self, *arguments)

    compressor = type("Custom", (RandomSparsification,), {method: spy})(3)

    payloads = compress_all(compressor, [np.ones(10)] * 2, shared_draws(2))
    read_all(compressor, [(p.value_bytes, p.index_bytes) for p in payloads], 10, [None] * 2)

    assert calls == [method] * 2


@pytest.mark.parametrize("indices", [[1, 1], [2, 1], [-1, 1], [1, 10], [1]])
def test_checks_the_indices_that_a_subclass_reads(indices: list[int]) -> None:
    first = type("Custom", (TopK,), {"read_indices": lambda *_: np.array(indices)})(2)

    for compressor in (first, Chain(first, Qsgd(3))):
        values = compressor.compress(np.ones(10), shared_draws(1)[0]).value_bytes
        with raises(
            "invalid-value" if len(indices) == 2 else "wrong-size", "indices", MessageError
        ):
            read_all(compressor, [(values, encode_indices(np.arange(2), 10))], 10, [None])
