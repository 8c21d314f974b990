import hashlib
from typing import Any, ClassVar

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis.extra import numpy as hnp
from support.expected_errors import raises
from support.samples import repeatable, small, texts

from comlad.algorithms.estimators import StateVectors
from comlad.errors import MessageError
from comlad.v1 import dataset_pb2 as pb
from comlad.v1.training_pb2 import FetchDatasetResponse, FetchEstimatorStateResponse, FinalModel
from comlad.wire import (
    EncodedDataset,
    check_final_offer,
    decode_dataset,
    decode_estimator_state,
    encode_arrays,
    encode_dataset,
    encode_estimator_state,
    encode_final_model,
    estimator_state_bound,
)
from comlad.wire._arrays import _DTYPE_BY_CODE
from comlad.wire._chunks import SMALL_CHUNK_BYTES

arrays = hnp.arrays(
    st.sampled_from([np.float64, np.float32, np.int64, np.uint8]),
    hnp.array_shapes(min_dims=0, max_dims=3, min_side=0),
)


def digest(data: bytes) -> bytes:
    return hashlib.sha256(data).digest()


def serialized(arrays: Any) -> bytes:
    return b"".join(encode_dataset(arrays).pieces)


def decoded(encoded: EncodedDataset) -> Any:
    return decode_dataset(b"".join(encoded.pieces), encoded.digest().sha256)


def rejection_of(**fields: Any) -> tuple[str, str]:
    good: dict[str, Any] = {"name": "a", "element_type": pb.ELEMENT_TYPE_FLOAT64, "shape": [2]}
    given: Any = good | {"data": bytes(16)} | fields
    array = pb.Array(**given)
    data = pb.Dataset(arrays=[array]).SerializeToString()
    with pytest.raises(MessageError) as caught:
        decode_dataset(data, digest(data))
    return caught.value.code, caught.value.key


@settings(repeatable, max_examples=40)
@given(st.dictionaries(texts, arrays, max_size=4))
def test_decodes_a_dataset_exactly(dataset: dict[str, Any]) -> None:
    encoded = encode_dataset(dataset)

    received = decoded(encoded)

    assert received.keys() == dataset.keys()
    for name, array in dataset.items():
        assert received[name].dtype == array.dtype
        assert received[name].shape == array.shape
        assert received[name].tobytes() == array.tobytes()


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


@pytest.mark.parametrize("numbers", [0, 10, SMALL_CHUNK_BYTES // 8, SMALL_CHUNK_BYTES // 4 + 1])
def test_splits_a_dataset_into_chunks(numbers: int) -> None:
    arrays = {"a": np.arange(numbers, dtype=np.float64)}

    messages, payloads = zip(*encode_arrays(arrays).chunks(), strict=True)
    chunks = [FetchDatasetResponse.FromString(message).chunk for message in messages]

    assert b"".join(chunks) == b"".join(encode_arrays(arrays).pieces)
    assert list(payloads) == [len(chunk) for chunk in chunks]
    assert all(len(chunk) <= SMALL_CHUNK_BYTES for chunk in chunks)


def test_makes_chunks_that_grpc_accepts_by_default() -> None:
    encoded = encode_arrays({"a": np.zeros(SMALL_CHUNK_BYTES)})

    assert max(len(message) for message, _ in encoded.chunks()) < 4 * 2**20


@pytest.mark.parametrize("dtype", [np.int32, np.bool_, np.complex128, "U3"])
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

    @pytest.mark.parametrize("width", [1, 3, 100_000])
    def test_is_within_its_bound(self, width: int) -> None:
        for vectors in range(3):
            state = {f"a_name_as_long_as_any_{i}": np.ones(width) for i in range(vectors)}

            assert len(self.sent(state)) <= estimator_state_bound(width, vectors)

    @pytest.mark.parametrize("vectors", [0, 1, 2])
    @pytest.mark.parametrize("width", [1, 6, CHUNK - 3, CHUNK, CHUNK + 1, 3 * CHUNK + 5])
    def test_never_counts_more_payload_than_was_sent(self, width: int, vectors: int) -> None:
        state = {f"vector {number}": np.ones(width) for number in range(vectors)}
        message_bytes = payload_bytes = 0

        for message, payload in encode_estimator_state(state):
            message_bytes += len(message)
            payload_bytes += payload

            assert payload >= 0
            assert payload_bytes <= message_bytes
        assert payload_bytes == 8 * width * vectors

    @pytest.mark.parametrize(
        "array",
        [
            np.ones(3, np.float32),
            np.ones(3, np.int64),
            np.ones(2),
            np.ones(4),
            np.ones(0),
            np.array(1.0),
            np.ones((3, 1)),
            np.ones((1, 3)),
            np.array([1.0, np.nan, 1.0]),
            np.array([1.0, 1.0, np.inf]),
            np.array([-np.inf, 1.0, 1.0]),
        ],
        ids=lambda array: f"{array.dtype} {array.tolist()}",
    )
    def test_must_have_finite_float64_vectors_of_one_length(self, array: Any) -> None:
        data = serialized({"estimate": np.ones(3), "shift": array})

        code = "wrong-size" if np.isfinite(array).all() else "not-finite"
        assert self.rejection_of(data) == (code, "arrays")

    @pytest.mark.parametrize("data", [b"\xff", serialized(STATE)[:-1]])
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

    @pytest.mark.parametrize("element_type", [0, 5, 99])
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

    def test_never_make_an_array_longer(self) -> None:
        assert len(serialized({"sizes": np.arange(1000)})) < 8030

    @pytest.mark.parametrize(
        ("name", "runs"), [("a", [1, 999]), ("sizes", [1, 2**31]), ("sizes", [500])]
    )
    def test_are_validated(self, name: str, runs: list[int]) -> None:
        shape = [sum(runs) * 2 // len(runs)]

        assert rejection_of(name=name, shape=shape, run_lengths=runs) == ("wrong-size", "shape")

    def test_are_not_accepted_in_a_state(self) -> None:
        with raises("wrong-size", "shape", MessageError):
            decode_estimator_state(serialized({"sizes": np.zeros(1000)}), 1000)


@pytest.mark.parametrize("buffers", range(3))
def test_a_device_uses_the_final_model_where_it_has_arrived(buffers: int) -> None:
    model = np.arange(2**16, dtype=np.float32)
    _, digest, dataset = encode_final_model(1, model, np.zeros(buffers, np.float32), None)
    received = memoryview(bytearray().join(dataset.pieces))

    arrays = decode_dataset(received, digest.sha256)

    np.testing.assert_array_equal(arrays["model"], model)
    assert np.shares_memory(arrays["model"], np.frombuffer(received, np.uint8))


def test_a_device_refuses_a_final_model_that_is_too_large_for_its_problem() -> None:
    with raises("wrong-size", "FinalModel.size", MessageError):
        check_final_offer(FinalModel(size=2**40), small().objective)
