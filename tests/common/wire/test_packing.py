"""The compression of datasets: its sizes, its exactness, and the checks of the decoder."""

import hashlib
import tracemalloc
import zlib
from collections.abc import Callable
from typing import Any

import numpy as np
import pytest
from support.expected_errors import raises

from comlad.errors import MessageError
from comlad.experiment.toml_tables import read_experiment
from comlad.problems import Arrays
from comlad.problems.datasets import Scales, select_subsets
from comlad.v1 import dataset_pb2 as pb
from comlad.wire import packing
from comlad.wire.arrays import decode_dataset, decode_estimator_state, encode_arrays, encode_dataset
from comlad_server.setup.prepare import prepare

PADDING = -1  # a token id
IGNORED = -100  # the label that transformers excludes from the loss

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
    "a large vocabulary": (lambda rng: tokens(rng, 2**18), 0.16),
    "chats": (chats, 0.16),
    "next-token labels": (next_tokens, 0.14),
    "a table": (table, 0.16),
    "an autoencoder": (autoencoder, 0.51),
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


def test_shrinks_the_standardized_digits() -> None:
    problem = {"kind": "softmax-regression", "data": "digits", "standardize": True}
    tables = {"rounds": 1, "devices": {"count": 10}, "step": {"learning_rate": 0.1}}
    train = prepare(read_experiment(tables | {"problem": problem})).data.train
    one_subset = select_subsets(train, np.array([3]), np.ones(10))

    assert checked_ratio(train) <= 0.07
    assert checked_ratio(one_subset) <= 0.2


def test_sends_incompressible_arrays_as_they_are_without_a_copy() -> None:
    rng = np.random.default_rng(0)
    arrays: Arrays = {
        "a": rng.normal(size=(100, 100)),
        "b": rng.standard_normal((100, 100), np.float32),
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


@pytest.mark.parametrize("dtype", SPECIAL_BITS)
def test_preserves_every_bit_pattern(dtype: str) -> None:
    rng = np.random.default_rng(0)
    unsigned = np.dtype(f"u{np.dtype(dtype).itemsize}")
    # The shape, the share of random bits, and how the second array differs from the first.
    cases = [
        ((1101,), 0, 1, 0),
        ((301, 5), 0.01, 0, 0.2),
        ((70, 4, 4), 0.4, 1, 0.2),
        ((1, 1031), 1, 2, 0),
    ]
    for shape, random_share, shift, changed_share in cases:
        special = rng.choice(np.array(SPECIAL_BITS[dtype], unsigned), shape)
        noise = np.frombuffer(rng.bytes(special.nbytes), unsigned).reshape(shape)
        first = np.where(rng.random(shape) < random_share, noise, special)
        second = np.where(rng.random(shape) < changed_share, special, np.roll(first, -shift))

        assert checked_ratio({"a": first.view(dtype), "b": second.view(dtype)}) <= 1


def packed(arrays: Arrays) -> pb.PackedElements:
    """The encoding of the last array, which is empty unless it is compressed."""
    checked_ratio(arrays)
    return pb.Dataset.FromString(serialized(arrays)).arrays[-1].packed


def layout(array: Any) -> list[tuple[int, int]]:
    """The length of the table and the number of byte planes, for each column."""
    columns = packed({"a": array}).columns
    return [(len(each.table) // array.itemsize, len(each.planes)) for each in columns]


def test_compresses_only_arrays_of_at_least_1_kib() -> None:
    assert layout(np.zeros(1023, np.uint8)) == []
    assert layout(np.zeros(1024, np.uint8)) == [(0, 1)]


@pytest.mark.parametrize(
    ("smallest", "span", "expected"),
    [
        (-100, 255, (0, 1)),
        (-(2**63), 256, (0, 2)),
        (-100, 2**16, (0, 3)),
        (2**63 - 2**24, 2**24 - 1, (0, 3)),
        (-100, 2**24, (2, 1)),
    ],
)
def test_integers_get_the_shortest_codes(
    smallest: int, span: int, expected: tuple[int, int]
) -> None:
    assert layout(np.tile([smallest, smallest + span], 100)) == [expected]


@pytest.mark.parametrize(
    ("length", "distinct", "expected"),
    [(1024, 256, (256, 1)), (1027, 257, (0, 8)), (1028, 257, (257, 2))],
)
def test_a_table_needs_four_uses_for_each_entry(
    length: int, distinct: int, expected: tuple[int, int]
) -> None:
    assert layout(np.arange(length, dtype=float) % distinct) == [expected]


@pytest.mark.parametrize(
    ("rows", "columns", "count"), [(63, 3, 1), (64, 3, 3), (64, 2, 2), (64, 4, 1)]
)
def test_a_limited_number_of_columns_get_their_own_tables_from_64_rows_on(
    rows: int, columns: int, count: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(packing, "_MAX_COLUMNS", 3)
    matrix = np.zeros((rows, columns))
    matrix[:, 0] = np.random.default_rng(0).normal(size=rows)

    assert len(layout(matrix)) == count


@pytest.mark.parametrize(("distinct", "count"), [(88, 4), (89, 1)])
def test_columns_must_save_a_fifth(distinct: int, count: int) -> None:
    # One column takes 32,800 bytes, of which 80% are 26,240. Four take 24,704 bytes, plus 8 for
    # each distinct value of the last one, plus its 1,024 codes of log2(distinct) bits.
    matrix = np.arange(4096.0).reshape(1024, 4)
    matrix[:, 3] = np.arange(1024) % distinct

    assert len(layout(matrix)) == count


def test_columns_share_a_table_whose_codes_have_one_byte() -> None:
    matrix = np.column_stack([np.arange(1024.0) % 200, np.zeros(1024)])

    assert layout(matrix) == [(200, 1)]


@pytest.mark.parametrize("length", [5000, 40_000])  # the second one is sampled
def test_bytes_without_repeated_sequences_are_smaller_than_with_a_search(length: int) -> None:
    array = np.random.default_rng(0).geometric(0.3, length).astype(np.uint8) - np.uint8(1)

    [plane] = packed({"a": array}).columns[0].planes

    assert len(plane) < 0.95 * len(zlib.compress(array.tobytes(), level=1))


def test_stores_a_plane_that_would_hardly_shrink() -> None:
    array = np.arange(230).repeat(20)
    np.random.default_rng(0).shuffle(array)

    [plane] = packed({"a": array}).columns[0].planes

    assert array.astype(np.uint8).tobytes() in plane


def test_never_makes_an_array_longer_if_its_sample_misleads(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(packing, "_USEFUL_RATIO", 2)

    assert layout(np.frombuffer(np.random.default_rng(0).bytes(2000), np.uint8)) == []


def test_copies_from_the_earlier_array_that_predicts_the_most_elements() -> None:
    labels = np.random.default_rng(0).integers(1000, size=201)
    arrays = {
        "": labels,  # a source needs a name
        "a": labels.view(float),
        "b": np.append(labels, 0),
        "c": np.where(np.arange(201) < 150, labels, -1),
        "d": np.roll(labels, 1),
        "e": np.where(np.arange(201) < 180, labels, -1),
        "labels": labels,
    }

    encoding = packed(arrays)

    assert (encoding.source, encoding.shift) == ("d", 1)


@pytest.mark.parametrize(("predicted", "source"), [(50, ""), (51, "a")])
def test_a_source_must_predict_most_changes_of_the_value(predicted: int, source: str) -> None:
    labels = np.arange(100).repeat(3)
    earlier = np.where(labels >= 100 - predicted, labels, -1)

    assert packed({"a": earlier, "b": labels}).source == source


def test_preserves_negative_zero_in_run_lengths() -> None:
    checked_ratio({"scales": np.repeat([0.0, -0.0], 200)})


@pytest.mark.parametrize("kind", ["a table", "next-token labels"])
def test_the_size_of_a_step_does_not_change_the_result(
    kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    arrays = KINDS[kind][0](np.random.default_rng(0))
    expected = serialized(arrays)

    monkeypatch.setattr(packing, "_STEP", 777)

    assert serialized(arrays) == expected
    checked_ratio(arrays)


def test_decodes_a_message_that_is_large_enough_for_views() -> None:
    rng = np.random.default_rng(0)
    arrays = {"a": rng.integers(2**16, size=300), "b": rng.random(2**14)}

    assert len(serialized(arrays)) > 2**17
    assert checked_ratio(arrays) < 1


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
    assert decoded(message(COPIES | {"shift": 1}))["b"].tolist() == [20, 30, 40, 10]


MALFORMED: dict[str, bytes] = {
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
    "a source of a different size": message(COPIES | {"columns": [column([0])]}, shape=[5]),
    "a source of a different type": message(COPIES, element_type=pb.ELEMENT_TYPE_FLOAT64),
    "a large shift": message(COPIES | {"shift": 2}),
    "no mask": message({"source": "a"}),
    "a column without elements": message(COPIES | {"columns": [column([0])]}),
    "plain data too": message(COPIES, data=bytes(32)),
    "run lengths too": message(COPIES, run_lengths=[4]),
    "a huge shape": message({"columns": [column([0] * 4)]}, shape=[2**63, 2**63]),
    "an impossible shape": message({}, shape=[0, 2**64 - 1]),
}


@pytest.mark.parametrize("data", MALFORMED.values(), ids=MALFORMED)
def test_rejects_a_malformed_array(data: bytes) -> None:
    with raises("invalid-value", "packed", MessageError):
        decoded(data)


@pytest.mark.parametrize("count", [0, 3])
def test_the_columns_must_divide_the_elements(count: int) -> None:
    with pytest.raises(MessageError, match=f"4 elements cannot form {count} columns"):
        decoded(message({"columns": [column([0])] * count}))


@pytest.mark.parametrize(("dimensions", "key"), [(64, "shape"), (65, "packed")])
def test_multiplies_at_most_64_dimensions(dimensions: int, key: str) -> None:
    with pytest.raises(MessageError) as caught:
        decoded(message(COPIES, shape=[2] * dimensions), max_unpacked_bytes=1000)

    assert caught.value.key == key


def test_accepts_the_largest_number_of_planes_and_an_empty_array() -> None:
    widest = column(*[[255] * 4] * 8)

    assert decoded(message({"columns": [widest]}))["b"].tolist() == [-1] * 4
    assert decoded(message({}, shape=[0]))["b"].tolist() == []


def test_limits_the_number_of_columns(monkeypatch: pytest.MonkeyPatch) -> None:
    data = message({"columns": [column([7])] * 4})

    monkeypatch.setattr(packing, "_MAX_COLUMNS", 4)
    assert decoded(data)["b"].tolist() == [7] * 4
    monkeypatch.setattr(packing, "_MAX_COLUMNS", 3)
    with raises("invalid-value", "packed", MessageError):
        decoded(data)


@pytest.mark.parametrize(
    ("plane_bytes", "length", "limit"),
    [(2**18, 4, 2**30), (4, 2**18, 2**30), (2**18, 2**18, 2**21 - 1)],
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

    assert peak < 2**17


def test_the_memory_limit_covers_all_arrays_together() -> None:
    data = serialized({"a": np.zeros(1000), "b": np.ones(1000)})

    decoded(data, max_unpacked_bytes=16_000)
    with raises("wrong-size", "shape", MessageError):
        decoded(data, max_unpacked_bytes=15_999)


def test_a_state_must_not_be_compressed() -> None:
    with raises("invalid-value", "packed", MessageError):
        decode_estimator_state(serialized({"estimate": np.zeros(1000)}), 1000)
