import hashlib
from itertools import accumulate, cycle, product
from typing import Any, ClassVar
from unittest.mock import Mock

import numpy as np
import pytest
from support.expected_errors import raises

from comlad.algorithms.estimators import StateVectors
from comlad.errors import MessageError
from comlad.rounds.plan import LastAccepted
from comlad.v1 import dataset_pb2 as pb
from comlad.v1.training_pb2 import FetchDatasetResponse, FetchEstimatorStateResponse, FinalModel
from comlad.wire.arrays import (
    _DTYPE_BY_CODE,
    EncodedDataset,
    check_final_offer,
    decode_dataset,
    decode_estimator_state,
    decode_final_model,
    encode_arrays,
    encode_dataset,
    encode_estimator_state,
    encode_final_model,
    encode_final_offer,
    estimator_state_bound,
    final_model_size,
    with_last_accepted,
)
from comlad.wire.chunks import SMALL_CHUNK_BYTES
from comlad.wire.control import parse_response

# A model with three parameters and two buffers.
OBJECTIVE = Mock(dimension=3, initial_buffers=lambda: np.zeros(2))


def digest(data: bytes) -> bytes:
    return hashlib.sha256(data).digest()


def serialized(arrays: Any) -> bytes:
    return b"".join(encode_dataset(arrays).pieces)


def decoded(encoded: EncodedDataset) -> Any:
    return decode_dataset(b"".join(encoded.pieces), encoded.digest().sha256)


def shares_memory(array: Any, data: Any) -> bool:
    return np.shares_memory(array, np.frombuffer(data, np.uint8))


def rejection_of(**fields: Any) -> tuple[str, str]:
    good: dict[str, Any] = {"name": "a", "element_type": pb.ELEMENT_TYPE_FLOAT64, "shape": [2]}
    given: Any = good | {"data": bytes(16)} | fields
    array = pb.Array(**given)
    data = pb.Dataset(arrays=[array]).SerializeToString()
    with pytest.raises(MessageError) as caught:
        decode_dataset(data, digest(data))
    return caught.value.code, caught.value.key


def test_decodes_a_dataset_exactly_and_as_read_only_arrays() -> None:
    rng = np.random.default_rng(0)
    dataset: dict[str, Any] = {"": np.ones(1)}
    for dtype, shape in product(["f8", "f4", "i8", "u1"], [(), (0,), (3, 0), (5,), (2, 1, 3)]):
        noise = np.frombuffer(rng.bytes(48), dtype)
        dataset[f"é {dtype} {shape}"] = np.resize(noise, shape)

    received = decoded(encode_dataset(dataset))

    assert received.keys() == dataset.keys()
    for name, array in dataset.items():
        assert received[name].dtype == array.dtype
        assert received[name].shape == array.shape
        assert received[name].tobytes() == array.tobytes()
        assert not received[name].flags.writeable


def test_writes_arrays_as_protobuf_does() -> None:
    expected = pb.Dataset()
    expected.arrays.add(name="a", element_type=pb.ELEMENT_TYPE_UINT8, shape=[0])
    expected.arrays.add(name="b", element_type=pb.ELEMENT_TYPE_UINT8, shape=[1, 2], data=b"\3\4")
    data = expected.SerializeToString()

    encoded = encode_arrays({"b": np.array([[3, 4]], np.uint8), "a": np.zeros(0, np.uint8)})

    assert b"".join(encoded.pieces) == data
    assert encoded.digest() == (len(data), digest(data))


def test_only_the_last_array_of_a_name_is_decoded() -> None:
    malformed = pb.Dataset(arrays=[pb.Array(name="a")]).SerializeToString()
    data = malformed + serialized({"a": np.ones(2)})

    assert decode_dataset(data, digest(data))["a"].tolist() == [1, 1]


def test_only_an_aligned_array_that_fills_most_of_a_message_is_not_copied() -> None:
    shared = []
    for name_length in range(1, 9):  # every alignment occurs once for each array
        name = "a" * name_length
        arrays = {name: np.ones(11_000), "b": np.ones(9000)}
        data = b"".join(encode_arrays(arrays).pieces)

        received = decode_dataset(data, b"known", digest=b"known")

        assert received[name].flags.aligned
        assert not shares_memory(received["b"], data)
        shared.append(shares_memory(received[name], data))
    assert sum(shared) == 1


def test_encodes_strided_and_big_endian_arrays() -> None:
    matrix = np.arange(6.0).reshape(2, 3)

    encoded = encode_dataset({"a": matrix.T, "b": matrix[:, ::2], "c": matrix.astype(">f8")})

    received = decoded(encoded)
    assert received["a"].tolist() == matrix.T.tolist()
    assert received["b"].tolist() == matrix[:, ::2].tolist()
    assert received["c"].tolist() == matrix.tolist()


def test_encodes_a_dataset_independently_of_the_order_of_arrays() -> None:
    one = np.ones(2)
    two = np.zeros(3)

    assert serialized({"a": one, "b": two}) == serialized({"b": two, "a": one})


@pytest.mark.parametrize("offset", [0, 37, 2**20])
def test_splits_a_dataset_into_chunks_of_at_most_1_mib(offset: int) -> None:
    encoded = encode_arrays({"a": np.arange(3), "b": np.arange(2**17 + 100)})
    data = b"".join(encoded.pieces)

    sent = list(encoded.chunks(offset, next_size=cycle([5, 2**21]).__next__))

    chunks = [FetchDatasetResponse.FromString(message).chunk for message, _ in sent]
    assert b"".join(chunks) == data[offset:]
    assert [payload for _, payload in sent] == [len(chunk) for chunk in chunks]
    assert len(chunks[0]) == 5
    assert len(chunks[1]) == min(2**20, len(data) - offset - 5)


def test_sends_no_empty_chunk_after_a_full_one() -> None:
    encoded = encode_arrays({"a": np.ones(3)})
    size = encoded.digest().size

    assert [payload for _, payload in encoded.chunks(next_size=lambda: size)] == [size]


def test_only_a_compressed_dataset_is_searched_for_views_among_thousands_of_fields() -> None:
    download = encode_final_model(1, np.ones(2**14), np.ones(0), None)
    data = b"".join(download.dataset.pieces) + b"\x78\x00" * 2**12  # unknown fields

    for limit, is_viewed in ((0, False), (1, True)):
        arrays = decode_dataset(data, digest(data), max_unpacked_bytes=limit)
        assert shares_memory(arrays["model"], data) == is_viewed


@pytest.mark.parametrize("dtype", [np.int32, "U3"])
def test_rejects_arrays_of_other_types(dtype: Any) -> None:
    with raises("wrong-type"):
        encode_dataset({"a": np.zeros(2, dtype)})


def test_supports_every_element_type() -> None:
    assert set(_DTYPE_BY_CODE) == set(pb.ElementType.values()) - {pb.ELEMENT_TYPE_UNSPECIFIED}


class TestEstimatorState:
    CHUNK: ClassVar[int] = SMALL_CHUNK_BYTES // 8  # numbers
    STATE: ClassVar[dict[str, Any]] = {
        "estimate": np.array([0.1, -0.0, 1e-300]),
        "shift": np.ones(3),
    }

    def sent(self, state: StateVectors) -> bytes:
        """The data of all chunks."""
        messages = [message for message, _ in encode_estimator_state(state)]
        return b"".join(FetchEstimatorStateResponse.FromString(each).chunk for each in messages)

    def rejection_of(self, data: bytes) -> tuple[str, str]:
        with pytest.raises(MessageError) as caught:
            decode_estimator_state(data, 3)
        return caught.value.code, caught.value.key

    def test_is_decoded_exactly(self) -> None:
        received = decode_estimator_state(self.sent(self.STATE), 3)

        assert {name: vector.tobytes() for name, vector in received.items()} == {
            name: vector.tobytes() for name, vector in self.STATE.items()
        }

    def test_has_the_float_type_of_the_gradients(self) -> None:
        data = self.sent({"estimate": np.ones(3, np.float32)})

        received = decode_estimator_state(data, 3, np.float32)

        assert received["estimate"].dtype == np.float32
        assert self.rejection_of(data) == ("wrong-size", "arrays")

    def test_may_be_empty(self) -> None:
        assert decode_estimator_state(self.sent({}), 3) == {}

    @pytest.mark.parametrize(("width", "vectors"), [(1, 1), (5000, 3)])
    def test_is_just_within_its_bound(self, width: int, vectors: int) -> None:
        state = {f"a_name_as_long_as_any_{i}": np.ones(width) for i in range(vectors)}

        slack = estimator_state_bound(width, vectors) - len(self.sent(state))

        assert 0 <= slack < 256 * vectors

    def test_does_not_change_during_its_transfer(self) -> None:
        vector = np.ones(self.CHUNK + 1)
        messages = encode_estimator_state({"estimate": vector})
        next(messages)

        vector[:] = 0

        [(last, _)] = messages
        assert last.endswith(np.ones(1).tobytes())

    @pytest.mark.parametrize(
        ("width", "name_length"), [(1, 1), (CHUNK - 3, 1), (CHUNK + 1, 9), (CHUNK, 70_000)]
    )
    def test_counts_the_framing_before_the_payload(self, width: int, name_length: int) -> None:
        state = {"a" * name_length: np.ones(width), "b": np.ones(width)}
        framing = len(self.sent(state)) - 2 * 8 * width

        messages, payloads = zip(*encode_estimator_state(state), strict=True)

        sizes = [len(FetchEstimatorStateResponse.FromString(each).chunk) for each in messages]
        assert list(accumulate(payloads)) == [max(sent - framing, 0) for sent in accumulate(sizes)]
        assert max(sizes) <= SMALL_CHUNK_BYTES

    @pytest.mark.parametrize(
        "array",
        [
            np.ones(3, np.int64),
            np.ones(2),
            np.ones(4),
            np.array(1.0),
            np.ones((3, 1)),
            np.array([1.0, np.nan, 1.0]),
            np.array([1.0, 1.0, np.inf]),
        ],
        ids=lambda array: f"{array.dtype} {array.tolist()}",
    )
    def test_must_have_finite_float64_vectors_of_one_length(self, array: Any) -> None:
        data = serialized({"estimate": np.ones(3), "shift": array})

        code = "wrong-size" if np.isfinite(array).all() else "not-finite"
        assert self.rejection_of(data) == (code, "arrays")

    @pytest.mark.parametrize("data", [b"\xff", serialized(STATE)[:-1]], ids=["noise", "cut"])
    def test_must_be_valid_protobuf(self, data: bytes) -> None:
        assert self.rejection_of(data) == ("invalid-value", "")

    def test_must_have_the_size_of_its_shape(self) -> None:
        array = pb.Array(name="shift", element_type=pb.ELEMENT_TYPE_FLOAT64, shape=[3])

        error = self.rejection_of(pb.Dataset(arrays=[array]).SerializeToString())

        assert error == ("wrong-size", "shape")


class TestRejects:
    def test_a_dataset_with_a_different_digest(self) -> None:
        data = serialized({"a": np.ones(2)})

        with raises("mismatch", "dataset_sha256", MessageError):
            decode_dataset(data, bytes(32))

    def test_bytes_that_are_not_a_dataset(self) -> None:
        with raises("invalid-value", "", MessageError):
            decode_dataset(b"\xff", digest(b"\xff"))

    @pytest.mark.parametrize("element_type", [0, 5])
    def test_an_unknown_element_type(self, element_type: int) -> None:
        error = rejection_of(element_type=element_type)

        assert error == ("invalid-value", "element_type")

    @pytest.mark.parametrize(
        ("shape", "size"),
        [([3], 16), ([2, 2], 16), ([2], 15), ([0], 16), ([], 16), ([2**63, 2**63], 0), ([2], 0)],
    )
    def test_a_shape_that_does_not_fit_the_data(self, shape: list[int], size: int) -> None:
        error = rejection_of(shape=shape, data=bytes(size))

        assert error == ("wrong-size", "shape")

    @pytest.mark.parametrize("shape", [[0, 2**63], [0, 2**64 - 1], [1] * 65 + [2]])
    def test_an_impossible_shape(self, shape: list[int]) -> None:
        error = rejection_of(shape=shape, data=bytes(0 if 0 in shape else 16))

        assert error == ("wrong-size", "shape")


class TestRunLengths:
    def test_keep_the_dataset_of_one_subset_small(self) -> None:
        sizes = np.zeros(10_000, np.int64)
        sizes[77] = 3
        dataset = {"sizes": sizes, "scales": np.full(10_000, 0.1)}

        received = decoded(encode_dataset(dataset))

        assert len(serialized(dataset)) < 100
        for name, array in dataset.items():
            np.testing.assert_array_equal(received[name], array, strict=True)
            assert not received[name].flags.writeable

    @pytest.mark.parametrize(
        ("name", "runs", "is_used"),
        [
            ("sizes", [255], False),
            ("sizes", [256], True),
            ("labels", [256], False),
            ("scales", [1, 7, *[4] * 62], True),  # the runs have a mean length of 4
            ("scales", [1, 1, 6, *[4] * 62], False),
        ],
    )
    def test_are_used_for_long_runs_in_arrays_by_subset(
        self, name: str, runs: list[int], is_used: bool
    ) -> None:
        array = np.arange(len(runs)).repeat(runs)

        encoded = encode_dataset({name: array})

        [sent] = pb.Dataset.FromString(b"".join(encoded.pieces)).arrays
        assert sent.run_lengths == (runs if is_used else [])
        assert decoded(encoded)[name].tolist() == array.tolist()

    def test_are_not_used_for_a_matrix(self) -> None:
        matrix = np.zeros((256, 2))

        assert decoded(encode_dataset({"sizes": matrix}))["sizes"].tolist() == matrix.tolist()

    @pytest.mark.parametrize(
        ("name", "runs"),
        [("a", [1, 999]), ("sizes", [1, 254]), ("sizes", [1, 2**24 - 1]), ("sizes", [500])],
    )
    def test_are_validated(self, name: str, runs: list[int]) -> None:
        shape = [sum(runs) * 2 // len(runs)]

        assert rejection_of(name=name, shape=shape, run_lengths=runs) == ("wrong-size", "shape")

    def test_are_not_accepted_in_a_state(self) -> None:
        with raises("wrong-size", "shape", MessageError):
            decode_estimator_state(serialized({"sizes": np.zeros(1000)}), 1000)


class TestFinalModel:
    def test_is_decoded_exactly(self) -> None:
        offer, announced, dataset = encode_final_model(7, np.arange(3.0), np.ones(2), {"a": 1})
        data = b"".join(dataset.pieces)

        model, buffers, description = decode_final_model(decoded(dataset), OBJECTIVE)

        assert (model.tolist(), buffers.tolist(), description) == ([0, 1, 2], [1, 1], {"a": 1})
        assert announced == (len(data), digest(data))
        assert offer == FinalModel(rounds=7, size=len(data), sha256=digest(data))

    def test_may_have_no_description(self) -> None:
        download = encode_final_model(7, np.arange(3.0), np.ones(2), None)

        assert decode_final_model(decoded(download.dataset), OBJECTIVE)[2] == {}

    @pytest.mark.parametrize("buffer_count", [0, 1, 40])
    def test_has_the_predicted_size_and_is_never_copied(self, buffer_count: int) -> None:
        model = np.arange(2**15, dtype=np.float32)
        buffers = np.zeros(buffer_count, np.float32)
        _, announced, dataset = encode_final_model(1, model, buffers, None)
        received = memoryview(bytearray().join(dataset.pieces))

        arrays = decode_dataset(received, announced.sha256)

        np.testing.assert_array_equal(arrays["model"], model)
        assert shares_memory(model, dataset.pieces[-1])
        assert shares_memory(arrays["model"], received)
        # The prediction assumes 8 bytes for "null" and its padding.
        predicted = final_model_size(len(model), buffer_count, model.dtype)
        assert predicted - 8 == len(received) - len(arrays["description"])

    @pytest.mark.parametrize(
        ("name", "array", "code"),
        [
            ("model", None, "wrong-size"),
            ("model", np.ones(2), "wrong-size"),
            ("model", np.ones((3, 1)), "wrong-size"),
            ("model", np.arange(3), "wrong-size"),
            ("buffers", np.ones(3), "wrong-size"),
            ("description", None, "invalid-value"),
            ("description", np.frombuffer(b"{", np.uint8), "invalid-value"),
            ("description", np.frombuffer(b"3", np.uint8), "invalid-value"),
            ("description", np.frombuffer(b"[" * 10**5, np.uint8), "invalid-value"),
        ],
    )
    def test_must_fit_the_objective(self, name: str, array: Any, code: Any) -> None:
        arrays = decoded(encode_final_model(7, np.ones(3), np.ones(2), None).dataset)
        del arrays[name]
        if array is not None:
            arrays[name] = array

        with raises(code, "arrays", MessageError):
            decode_final_model(arrays, OBJECTIVE)

    def test_is_limited_in_size(self) -> None:
        limit = 5 * 8 + 2**28  # five float64 values, and the description

        check_final_offer(FinalModel(size=limit), OBJECTIVE)
        with raises("wrong-size", "FinalModel.size", MessageError):
            check_final_offer(FinalModel(size=limit + 1), OBJECTIVE)

    def test_is_announced_with_the_best_model_and_the_last_accepted_replies(self) -> None:
        final: dict[str, Any] = {"rounds": 9, "size": 100, "sha256": b"final"}
        best = FinalModel(rounds=4, size=101, sha256=b"best")
        offer = encode_final_offer(FinalModel(**final), best)

        data = with_last_accepted(offer, [LastAccepted(9, 70), LastAccepted(0, 0)])

        expected = FinalModel(**final, best=best, last_accepted=[9, 0], state_checksums=[70, 0])
        assert parse_response(data).final_model == expected
