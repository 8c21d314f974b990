"""The compression of datasets: its sizes, its exactness, and the checks of the decoder."""

import hashlib
import tracemalloc
import zlib
from collections.abc import Callable
from functools import cache
from typing import Any

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from support.expected_errors import raises
from support.samples import repeatable

from comlad.errors import MessageError
from comlad.experiment import read_experiment
from comlad.problems import Arrays
from comlad.problems.datasets import IGNORED, PADDING, Scales, select_subsets
from comlad.v1 import dataset_pb2 as pb
from comlad.wire import (
    _packing,
    decode_dataset,
    decode_estimator_state,
    encode_arrays,
    encode_dataset,
)
from comlad_server.setup import prepare

Rng = np.random.Generator
# 0.0, −0.0, infinity, a quiet NaN, a negative one with a payload, a signaling NaN, and a subnormal.
SPECIAL_BITS = {
    "<f8": [0, 1 << 63, 0x7FF << 52, 0xFFF << 51, (0x1FFF << 51) + 7, (0x7FF << 52) + 1, 1],
    "<f4": [0, 1 << 31, 0xFF << 23, 0x1FF << 22, (0x3FF << 22) + 7, (0xFF << 23) + 1, 1],
    "<i8": [0, 1, 2**63 - 1, 2**63, 2**64 - 100, 2**64 - 1],
    "u1": [0, 1, 255],
}


def serialized(arrays: Arrays) -> bytes:
    return b"".join(encode_dataset(arrays).pieces)


def decoded(data: bytes, **options: Any) -> Arrays:
    return decode_dataset(data, hashlib.sha256(data).digest(), **options)


def checked_ratio(arrays: Arrays) -> float:
    """The size relative to the uncompressed dataset. Asserts that every bit arrives."""
    data = serialized(arrays)
    received = decoded(data)

    assert received.keys() == arrays.keys()
    for name, array in arrays.items():
        assert (received[name].dtype, received[name].shape) == (array.dtype, array.shape)
        assert received[name].tobytes() == array.tobytes()
        assert not received[name].flags.writeable
    return len(data) / encode_arrays(arrays).digest().size


def standardized(values: Any) -> Any:
    return Scales.of(values).standardized(values)


def tokens(rng: Rng, vocabulary: int) -> Arrays:
    ids = rng.integers(vocabulary, size=(500, 32))
    return {"features": ids, "labels": ids.copy()}


def chats(rng: Rng) -> Arrays:
    """Padded sequences, in which only the end has labels."""
    position = np.arange(32)
    lengths = rng.integers(20, 33, size=(500, 1))
    ids = np.where(position < lengths, rng.integers(150_000, size=(500, 32)), PADDING)
    is_reply = (position >= lengths // 3) & (position < lengths)
    return {"features": ids, "labels": np.where(is_reply, ids, IGNORED)}


def next_tokens(rng: Rng) -> Arrays:
    ids = rng.integers(2**16, size=(500, 33))
    return {"features": ids[:, :-1], "labels": ids[:, 1:]}


def table(rng: Rng) -> Arrays:
    """An age, a rounded measurement, a continuous one, and a one-hot category."""
    columns = [
        rng.integers(18, 90, 2000),
        rng.normal(25, 4, 2000).round(1),
        rng.normal(size=2000),
        np.eye(8)[rng.integers(8, size=2000)],
    ]
    return {
        "features": standardized(np.column_stack(columns)),
        "labels": rng.integers(2, size=2000),
    }


def autoencoder(rng: Rng) -> Arrays:
    samples = rng.normal(size=(200, 20))
    return {"features": samples, "labels": samples}


def pixels(rng: Rng) -> Any:
    return rng.integers(256, size=(4000, 4, 4), dtype=np.uint8)


def sparse(rng: Rng) -> Any:
    return np.where(rng.random((50, 2000)) < 0.02, rng.random((50, 2000)), 0)


# Each kind of data, and the largest allowed ratio.
KINDS: dict[str, tuple[Callable[[Rng], Arrays], float]] = {
    "byte tokens": (lambda rng: tokens(rng, 256), 0.07),
    "uint16 tokens": (lambda rng: tokens(rng, 2**16), 0.13),
    "a large vocabulary": (lambda rng: tokens(rng, 2**18), 0.16),
    "chats": (chats, 0.16),
    "next-token labels": (next_tokens, 0.14),
    "a table": (table, 0.16),
    "an autoencoder": (autoencoder, 0.51),
    "scaled pixels": (lambda rng: {"a": pixels(rng) / 255}, 0.14),
    "scaled float32 pixels": (lambda rng: {"a": pixels(rng) / np.float32(255)}, 0.27),
    "standardized pixels": (lambda rng: {"a": standardized(pixels(rng))}, 0.2),
    "dark images": (lambda rng: {"a": pixels(rng) * (np.arange(4) == 0)}, 0.5),
    "float32 in float64": (lambda rng: {"a": rng.random(9000, np.float32).astype(float)}, 0.5),
    "sparse features": (lambda rng: {"a": sparse(rng)}, 0.08),
    "labels of -1 and 1": (lambda rng: {"a": rng.choice([-1, 1], 9000)}, 0.04),
    "hashed ids": (lambda rng: {"a": rng.choice(rng.integers(2**63, size=200), 9000)}, 0.16),
    "a repeated phrase": (lambda rng: {"a": np.tile(rng.integers(2**16, size=900), 50)}, 0.02),
}


@pytest.mark.parametrize(("make", "limit"), KINDS.values(), ids=KINDS)
def test_shrinks_common_kinds_of_data(make: Callable[[Rng], Arrays], limit: float) -> None:
    assert checked_ratio(make(np.random.default_rng(0))) <= limit


@cache
def training_data(data: str, *, standardize: bool = False) -> Arrays:
    problem = {"kind": "softmax-regression", "data": data, "standardize": standardize}
    tables = {"rounds": 1, "devices": {"count": 10}, "step": {"learning_rate": 0.1}}
    return prepare(read_experiment(tables | {"problem": problem})).data.train


@pytest.mark.parametrize("standardize", [False, True])
def test_shrinks_the_digits(standardize: bool) -> None:
    train = training_data("digits", standardize=standardize)
    one_subset = select_subsets(train, np.array([3]), np.ones(10))

    assert checked_ratio(train) <= 0.07
    assert checked_ratio(one_subset) <= 0.2


def test_sends_incompressible_arrays_as_they_are_without_a_copy() -> None:
    rng = np.random.default_rng(0)
    arrays: Arrays = {
        "a": rng.normal(size=(500, 100)),
        "b": rng.standard_normal((500, 100), np.float32),
        "c": pixels(rng),
        "d": rng.integers(2**63, size=1000),
    }

    pieces = encode_dataset(arrays).pieces

    assert b"".join(pieces) == b"".join(encode_arrays(arrays).pieces)
    for array in arrays.values():
        assert any(np.shares_memory(np.frombuffer(piece, np.uint8), array) for piece in pieces)


def test_labels_that_equal_the_tokens_take_no_memory() -> None:
    received = decoded(serialized(tokens(np.random.default_rng(0), 1000)))

    assert np.shares_memory(received["features"], received["labels"])


@settings(repeatable, max_examples=40)
@given(
    dtype=st.sampled_from(sorted(SPECIAL_BITS)),
    shape=st.sampled_from([(1100,), (300, 5), (70, 4, 4), (1, 1030)]),
    random_share=st.sampled_from([0, 0.01, 0.4, 1]),
    shift=st.integers(0, 2),
    changed_share=st.sampled_from([0, 0.2]),
)
def test_preserves_every_bit_pattern(
    dtype: str, shape: tuple[int, ...], random_share: float, shift: int, changed_share: float
) -> None:
    rng = np.random.default_rng(0)
    unsigned = np.dtype(f"u{np.dtype(dtype).itemsize}")
    special = rng.choice(np.array(SPECIAL_BITS[dtype], unsigned), shape)
    noise = np.frombuffer(rng.bytes(special.nbytes), unsigned).reshape(shape)
    first = np.where(rng.random(shape) < random_share, noise, special)
    second = np.where(rng.random(shape) < changed_share, special, np.roll(first, -shift))

    assert checked_ratio({"a": first.view(dtype), "b": second.view(dtype)}) <= 1


@pytest.mark.parametrize("smallest", [-(2**63), -100, 2**63 - 2**24])
@pytest.mark.parametrize("span", [0, 255, 256, 2**16, 2**24 - 1])
def test_preserves_integers_at_the_limits_of_a_width(smallest: int, span: int) -> None:
    assert checked_ratio({"a": np.tile([smallest, smallest + span], 500)}) < 0.1


def test_preserves_negative_zero_in_run_lengths() -> None:
    checked_ratio({"scales": np.repeat([0.0, -0.0], 200)})


@pytest.mark.parametrize("kind", ["a table", "chats", "standardized pixels", "float32 in float64"])
def test_the_size_of_a_step_does_not_change_the_result(
    kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    arrays = KINDS[kind][0](np.random.default_rng(0))
    expected = serialized(arrays)

    monkeypatch.setattr(_packing, "_STEP", 777)

    assert serialized(arrays) == expected
    checked_ratio(arrays)


def test_decodes_a_large_message_with_many_columns() -> None:
    features = standardized(np.random.default_rng(0).integers(4, size=(100, 2000)))

    assert len(serialized({"a": features})) > 2**17  # so that it is parsed with views
    assert checked_ratio({"a": features}) < 0.2


def column(*planes: list[int], **fields: Any) -> pb.PackedColumn:
    return pb.PackedColumn(planes=[zlib.compress(bytes(plane)) for plane in planes], **fields)


def message(packed: dict[str, Any], **fields: Any) -> bytes:
    """A dataset with the plain array "a" = [10, 20, 30, 40], and the packed array "b"."""
    common: Any = {"element_type": pb.ELEMENT_TYPE_INT64, "shape": [4]}
    first = pb.Array(name="a", data=np.array([10, 20, 30, 40], "<i8").tobytes(), **common)
    second = pb.Array(name="b", packed=pb.PackedElements(**packed), **common | fields)
    return pb.Dataset(arrays=[first, second]).SerializeToString()


TABLE = np.array([7, -9], "<i8").tobytes()
ZEROS = zlib.compress(bytes(4))
COPIES = {"source": "a", "is_copied": zlib.compress(bytes([0b1111]))}


def test_decodes_the_format_of_the_proto_file() -> None:
    columns = [column([1, 0], table=TABLE), column([1, 2], [0, 1], offset=-3)]
    copies = {"source": "a", "shift": 1, "is_copied": zlib.compress(bytes([0b1011]))}

    # The columns alternate. The first looks up [-9, 7] in TABLE. The second has planes of low and
    # high bytes, which give [1, 258] before the offset.
    assert decoded(message({"columns": columns}))["b"].tolist() == [-9, -2, 7, 255]
    # The set bits 0, 1 and 3 copy the next element of "a", cyclically.
    assert decoded(message(copies | {"columns": [column([5])]}))["b"].tolist() == [20, 30, 5, 10]


MALFORMED: dict[str, bytes] = {
    "no columns": message({}),
    "unequal columns": message({"columns": [column([0])] * 3}),
    "no planes": message({"columns": [column()]}),
    "nine planes": message({"columns": [column(*[[0] * 4] * 9)]}),
    "a short plane": message({"columns": [column([0] * 4, [0] * 3)]}),
    "a long plane": message({"columns": [column([0] * 5)]}),
    "a corrupt stream": message({"columns": [{"planes": [b"not zlib"]}]}),
    "a stream without its end": message({"columns": [{"planes": [ZEROS[:-1]]}]}),
    "bytes after a stream": message({"columns": [{"planes": [ZEROS + b"x"]}]}),
    "a code beyond the table": message({"columns": [column([0, 1, 2, 0], table=TABLE)]}),
    "a partial table entry": message({"columns": [column([0] * 4, table=TABLE[:-1])]}),
    "an unknown source": message(COPIES | {"source": "c"}),
    "itself as the source": message(COPIES | {"source": "b"}),
    "a source of a different size": message(COPIES, shape=[5]),
    "a source of a different type": message(COPIES, element_type=pb.ELEMENT_TYPE_FLOAT64),
    "a large shift": message(COPIES | {"shift": 2}),
    "no mask": message({"source": "a"}),
    "a column without elements": message(COPIES | {"columns": [column([0])]}),
    "plain data too": message(COPIES, data=bytes(32)),
    "run lengths too": message(COPIES, run_lengths=[4]),
    "a huge shape": message({"columns": [column([0] * 4)]}, shape=[2**63, 2**63]),
    "an impossible shape": message({}, shape=[0, 2**64 - 1]),
    "too many dimensions": message(COPIES, shape=[4] + [1] * 64),
}


@pytest.mark.parametrize("data", MALFORMED.values(), ids=MALFORMED)
def test_rejects_a_malformed_array(data: bytes) -> None:
    with raises("invalid-value", "packed", MessageError):
        decoded(data)


@pytest.mark.parametrize(
    ("plane_bytes", "length", "limit"),
    [(2**21, 4, 2**30), (4, 2**21, 2**30), (2**21, 2**21, 2**24 - 1)],
    ids=["a stream beyond the shape", "a shape beyond the stream", "both beyond the limit"],
)
def test_allocates_nothing_for_an_oversized_array(
    plane_bytes: int, length: int, limit: int
) -> None:
    data = message({"columns": [{"planes": [zlib.compress(bytes(plane_bytes))]}]}, shape=[length])

    tracemalloc.start()
    try:
        with pytest.raises(MessageError):
            decoded(data, max_unpacked_bytes=limit)
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()

    assert peak < 2**20


def test_the_memory_limit_covers_all_arrays_together() -> None:
    data = serialized({"a": np.zeros(1000), "b": np.ones(1000)})

    decoded(data, max_unpacked_bytes=16_000)
    with raises("wrong-size", "shape", MessageError):
        decoded(data, max_unpacked_bytes=15_999)


def test_a_state_must_not_be_compressed() -> None:
    with raises("invalid-value", "packed", MessageError):
        decode_estimator_state(serialized({"estimate": np.zeros(1000)}), 1000)
