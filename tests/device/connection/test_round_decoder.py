"""A device validates each Round, and follows the server's model through any sequence of them."""

import random
import weakref
import zlib
from contextlib import suppress
from dataclasses import replace
from itertools import accumulate, pairwise
from typing import Any
from unittest.mock import Mock

import numpy as np
import pytest
from support.expected_errors import raises
from support.reply_samples import sample_welcome

from comlad.algorithms.coding import Cyclic
from comlad.algorithms.compression import (
    RandomSparsification,
    encode_indices,
    mask_for,
    round_mask_key,
)
from comlad.algorithms.estimators._error_feedback import Ef21
from comlad.errors import MessageError
from comlad.rounds.buffers import buffers_id
from comlad.rounds.plan import Assignment, LastAccepted
from comlad.rounds.stages.downlink import MAX_UPDATES, SentModel
from comlad.v1 import training_pb2 as pb
from comlad.wire.pieces import as_field
from comlad_device.connection.round_decoder import (
    BufferCopy,
    ModelCopy,
    ModelMismatchError,
    RoundDecoder,
)

Q = 6
LONG = 2**14 + 3  # such a model is parsed with views
MODEL = np.arange(float(Q))
KEY = bytes(range(16))
COMMON = RandomSparsification(4, "common")
SEEDED = RandomSparsification(4, "seeded")
Fields = dict[str, Any]


def decoder_for(dimension: int = Q, **changes: Any) -> RoundDecoder:
    """The decoder of a process with three of the five devices."""
    return RoundDecoder(sample_welcome(5, dimension, 3, **changes))


def message(*, starts_with_model: bool = True, **changes: Any) -> bytes:
    """A valid Round with some changes. Our server puts the model first, and protobuf does not."""
    fields: Fields = {"round": 3, "plan_id": 7, "tasks": [4, 1, 0]} | changes
    if not any(name.startswith("model_") for name in fields):
        fields["model_float64"] = MODEL.tobytes()
    first = {name: fields.pop(name) for name in list(fields) if name.startswith("model_float")}

    pieces = [pb.Round(**first).SerializeToString(), pb.Round(**fields).SerializeToString()]
    if not starts_with_model:
        pieces.reverse()
    return round_of(*pieces)


def round_of(*pieces: bytes) -> bytes:
    return b"".join(as_field(pb.TrainResponse.ROUND_FIELD_NUMBER, list(pieces)))


def chunks_of(data: bytes, *ends: int, plan_id: int = 7) -> list[bytes]:
    """The chunks that end at these offsets, and the last one."""
    messages = []
    for start, end in pairwise([0, *ends, len(data)]):
        chunk = pb.Chunk(plan_id=plan_id, offset=start, data=data[start:end], last=end == len(data))
        messages.append(pb.TrainResponse(chunk=chunk).SerializeToString())
    return messages


def received(decoder: RoundDecoder, *messages: bytes) -> Assignment:
    *earlier, assignment = map(decoder.decode, messages)
    assert earlier == [None] * len(earlier)
    assert isinstance(assignment, Assignment)
    return assignment


def listed(array: Any) -> Any:
    return None if array is None else array.tolist()


@pytest.mark.parametrize("dimension", [Q, 5000, 2 * LONG])
def test_follows_any_sequence_of_models_changes_and_abandoned_rounds(dimension: int) -> None:
    rng = random.Random(dimension)
    decoder = decoder_for(dimension)
    model = np.zeros(dimension)
    history = []

    for plan_id in range(1, 10):
        dtype = ("float64", "float32", "float16")[plan_id % 3]
        fields: Fields = {"plan_id": plan_id, "starts_with_model": plan_id != 3}
        if plan_id in (1, 3, 5, 9):
            model = np.arange(dimension) % 100.0 + plan_id
            fields[f"model_{dtype}"] = model.astype(dtype).tobytes()
        else:
            changed = np.arange(dimension)[:: 2 if plan_id == 6 else 7]
            model = model.copy()
            model[changed] = -plan_id
            values: Fields = {dtype: model[changed].astype(dtype).tobytes()}
            indices = encode_indices(changed, dimension)
            change = pb.ModelChange(base_plan_id=plan_id - 1, indices=indices, **values)
            fields["model_change"] = change
        data = message(**fields)
        sizes = rng.choices([2**14, 2**14 + 1, 50_001], k=len(data) // 2**14)
        ends = [end for end in accumulate(sizes) if end < len(data)]

        if ends:  # the server abandons a first attempt
            decoder.decode(chunks_of(data, *ends, plan_id=99)[0])
            assert decoder.incomplete == pb.Resume(plan_id=99, offset=ends[0])
            assert decoder.progress == (ends[0], len(data))
        messages = chunks_of(data, *ends, plan_id=plan_id) if ends else [data]
        history.append((received(decoder, *messages), model))
        assert (decoder.incomplete, decoder.progress) == (None, (0, 0))

    for assignment, sent in history:
        assert assignment.model.tobytes() == sent.tobytes()
        assert assignment.model.flags.aligned


class TestARound:
    @pytest.mark.parametrize("starts_with_model", [False, True])
    def test_arrives_with_all_its_fields(self, starts_with_model: bool) -> None:
        data = message(
            starts_with_model=starts_with_model,
            slots=[0, 2],
            tasks=[4, 0],
            permutation=bytes([1, 0, 4, 3, 2]),
            mask_keys=KEY + KEY[::-1],
            full_round=True,
            last_accepted=[3, 0],
            state_checksums=[8, 9],
            discarded=3,
        )

        assignment = received(decoder_for(compressor=SEEDED, estimator=Ef21()), data)

        assert (assignment.round, assignment.plan_id, assignment.discarded) == (3, 7, 3)
        assert (assignment.slots, assignment.tasks.tolist()) == ((0, 2), [4, 0])
        assert (listed(assignment.permutation), assignment.subsets) == ([1, 0, 4, 3, 2], None)
        assert assignment.mask_keys == (KEY, KEY[::-1])
        assert assignment.full_round
        assert assignment.last_accepted == (LastAccepted(3, 8), LastAccepted(0, 9))
        assert assignment.model.tolist() == MODEL.tolist()
        assert assignment.model.flags.aligned
        assert not assignment.model.flags.writeable

    @pytest.mark.parametrize("announced", [b"", bytes([4, 3, 2, 1, 0])])
    def test_without_a_permutation_has_that_of_welcome(self, announced: bytes) -> None:
        assignment = received(decoder_for(permutation=announced), message())

        assert assignment.permutation is not None
        assert assignment.permutation.tolist() == list(announced or range(5))
        assert not assignment.permutation.flags.writeable
        assert (assignment.slots, assignment.last_accepted) == (None, None)

    @pytest.mark.parametrize(("count", "dtype"), [(256, "u1"), (257, "<u2")])
    def test_may_list_the_subsets_of_each_task(self, count: int, dtype: str) -> None:
        subsets = [[count - 1, 0], [1, 0], [1, 2]]
        data = message(subsets=np.array(subsets, dtype).tobytes())

        assignment = received(RoundDecoder(sample_welcome(count, Q, 3)), data)

        assert (listed(assignment.subsets), assignment.permutation) == (subsets, None)

    def test_without_a_round_robin_key_has_that_of_its_round(self) -> None:
        decoder = decoder_for(compressor=COMMON, round_robin_key=KEY[:12])

        assert received(decoder, message()).common_mask_key == round_mask_key(KEY[:12], 3)
        assert received(decoder, message(common_mask_key=KEY)).common_mask_key == KEY

    def test_does_not_copy_an_aligned_model_that_comes_first(self) -> None:
        data = message(model_float64=bytes(8 * LONG))

        model = received(decoder_for(LONG), data).model

        assert np.shares_memory(model, np.frombuffer(data, np.uint8))

    # The lengths of the Round and of its model take 1, 2 or 3 bytes, and not always the same.
    @pytest.mark.parametrize("dimension", [Q, 30, 3000, 2**12])
    @pytest.mark.parametrize("dtype", ["float32", "float64"])
    def test_does_not_copy_a_model_that_comes_in_chunks(self, dtype: str, dimension: int) -> None:
        model_field: Fields = {f"model_{dtype}": np.zeros(dimension, dtype).tobytes()}
        data = message(**model_field)
        decoder = RoundDecoder(sample_welcome(5, dimension, 3), dtype)

        model: Any = received(decoder, *chunks_of(data)).model

        assert bytes(model.base) == data

    def test_is_accepted_in_chunks_up_to_its_size_limit(self) -> None:
        decoder = decoder_for()
        # The model, a permutation, the framing, and each slot's subsets and other fields.
        limit = 8 * Q + 4 * 5 + 256 + 3 * (4 * 5 + 45)
        # The tags and lengths of the Round and the unknown field take 5 bytes more than before.
        padding = limit - len(message()) - 5

        def padded(size: int) -> list[bytes]:
            unknown_field = b"".join(as_field(99, [bytes(size)]))
            return chunks_of(round_of(message()[2:], unknown_field))

        received(decoder, *padded(padding))
        with raises("wrong-size", "", MessageError):
            received(decoder, *padded(padding + 1))

    @pytest.mark.parametrize(("count", "slots"), [(2, 1), (300, 40)])
    def test_with_the_largest_fields_is_within_its_size_limit(self, count: int, slots: int) -> None:
        largest = 2**32 - 1
        buffers = np.zeros(1000)
        data = message(
            round=largest,
            model_float64=bytes(8 * 1000),
            tasks=[largest] * slots,
            slots=[largest] * slots,
            subsets=bytes(4 * count * slots),
            permutation=bytes(4 * count),
            mask_keys=KEY * slots,
            last_accepted=[largest] * slots,
            state_checksums=[largest] * slots,
            buffers=buffers.tobytes(),
        )

        limit = RoundDecoder(sample_welcome(count, 1000, slots), buffers=buffers).max_bytes

        assert len(data) <= limit <= len(data) + 256 + 10 * slots

    def test_may_come_in_a_chunk_that_is_mostly_unknown_fields(self) -> None:
        [chunk] = chunks_of(message())
        padded = chunk + b"".join(as_field(99, [bytes(2**17)]))

        assert received(decoder_for(), padded).model.tolist() == MODEL.tolist()

    def test_is_replaced_by_a_later_event_in_its_message(self) -> None:
        finished = pb.TrainResponse(finished=pb.Finished(rounds=3))

        assert decoder_for().decode(message() + finished.SerializeToString()) == finished.finished


STATE: Fields = {"last_accepted": [0, 3, 1], "state_checksums": [0, 0, 0]}
# The changes to a valid Round and to Welcome, the error's code, and the field that it names.
INVALID: dict[str, tuple[Fields, Fields, Any, str]] = {
    "no model": ({"model_id": 0}, {}, "wrong-size", "model"),
    "a short model": ({"model_float64": bytes(47)}, {}, "wrong-size", "model"),
    "a long model": ({"model_float32": bytes(28)}, {}, "wrong-size", "model"),
    "updates without a copy": ({"model_updates": {}}, {}, "invalid-value", "model_updates"),
    "few tasks": ({"tasks": [0, 1]}, {}, "wrong-size", "tasks"),
    "a task too many": ({"slots": [0, 1]}, {}, "wrong-size", "tasks"),
    "an unknown task": ({"tasks": [0, 5, 1]}, {}, "invalid-value", "tasks"),
    "descending slots": ({"slots": [1, 0]}, {}, "invalid-value", "slots"),
    "a repeated slot": ({"slots": [1, 1]}, {}, "invalid-value", "slots"),
    "an unknown slot": ({"slots": [0, 3]}, {}, "invalid-value", "slots"),
    "all slots": ({"slots": [0, 1, 2]}, {}, "invalid-value", "slots"),
    "a short permutation": ({"permutation": b"\0\1\2\3"}, {}, "wrong-size", "permutation"),
    "a repeated subset": ({"permutation": b"\0\1\2\3\3"}, {}, "invalid-value", "permutation"),
    "an unknown subset": ({"permutation": b"\0\1\2\3\5"}, {}, "invalid-value", "permutation"),
    "few own subsets": ({"subsets": b"\0\1\2\3"}, {}, "wrong-size", "subsets"),
    "an unknown own subset": ({"subsets": b"\0\1\2\3\5\0"}, {}, "invalid-value", "subsets"),
    "a repeated own subset": ({"subsets": b"\0\1\2\2\4\0"}, {}, "invalid-value", "subsets"),
    "subsets and a permutation": (
        {"subsets": b"\0\1\2\3\4\0", "permutation": b"\0\1\2\3\4"},
        {},
        "invalid-value",
        "subsets",
    ),
    "an unexpected common key": ({"common_mask_key": KEY}, {}, "wrong-size", "common_mask_key"),
    "no common key": ({}, {"compressor": COMMON}, "wrong-size", "common_mask_key"),
    "unexpected own keys": ({"mask_keys": KEY * 3}, {}, "wrong-size", "mask_keys"),
    "few own keys": ({"mask_keys": KEY * 2}, {"compressor": SEEDED}, "wrong-size", "mask_keys"),
    "discarded future rounds": ({"discarded": 4}, {}, "invalid-value", "discarded"),
    "few accepted replies": (
        STATE | {"last_accepted": [0, 0]},
        {"estimator": Ef21()},
        "wrong-size",
        "last_accepted",
    ),
    "a future accepted reply": (
        STATE | {"last_accepted": [0, 4, 0]},
        {"estimator": Ef21()},
        "invalid-value",
        "last_accepted",
    ),
    "few checksums": (
        STATE | {"state_checksums": [0, 0]},
        {"estimator": Ef21()},
        "wrong-size",
        "state_checksums",
    ),
}


@pytest.mark.parametrize(("fields", "settings", "code", "field"), INVALID.values(), ids=INVALID)
def test_rejects_an_invalid_round(fields: Fields, settings: Fields, code: Any, field: str) -> None:
    with raises(code, f"Round.{field}", MessageError):
        decoder_for(**settings).decode(message(**fields))


@pytest.mark.parametrize("subsets", [b"\1\0\1", b"\1\0\0", b"\2\2\0"])
def test_rejects_a_repeated_subset_at_any_position(subsets: bytes) -> None:
    welcome = sample_welcome(5, Q)
    decoder = RoundDecoder(replace(welcome, coding=Cyclic(3)))

    with raises("invalid-value", "Round.subsets", MessageError):
        decoder.decode(message(tasks=[0], subsets=subsets))


def test_rejects_a_second_model() -> None:
    second = pb.Round(model_float32=bytes(4 * Q)).SerializeToString()

    with raises("invalid-value", "Round.model", MessageError):
        decoder_for().decode(round_of(message()[2:], second))


def test_rejects_slots_that_ascend_only_in_part() -> None:
    with raises("invalid-value", "Round.slots", MessageError):
        RoundDecoder(sample_welcome(5, Q, 4)).decode(message(slots=[0, 2, 1]))


def test_rejects_a_round_that_ends_early() -> None:
    data = message()
    decoder = decoder_for()

    for size in range(len(data)):
        with pytest.raises(MessageError):
            decoder.decode(data[:size])
        with pytest.raises(MessageError):  # the Round's own length is consistent
            decoder.decode(round_of(data[2:size]))
    with pytest.raises(MessageError):
        decoder.decode(b"\x12" + b"\xff" * 30)


@pytest.mark.parametrize(
    ("data", "kind"),
    [
        (b"", "empty"),
        (pb.TrainResponse(welcome=pb.Welcome()).SerializeToString(), "Welcome"),
        (chunks_of(chunks_of(message())[0])[0], "Chunk"),
    ],
    ids=["empty", "a second Welcome", "a chunk in a chunk"],
)
def test_rejects_an_unexpected_event(data: bytes, kind: str) -> None:
    with raises("unexpected", "event", MessageError) as caught:
        decoder_for().decode(data)

    assert kind in str(caught.value)


def test_rejects_a_round_without_its_first_chunk() -> None:
    _, last = chunks_of(message(), 10)

    with raises("unexpected", "offset", MessageError):
        decoder_for().decode(last)


def test_a_later_chunk_that_looks_like_a_model_keeps_the_base_of_a_change() -> None:
    decoder = decoder_for(LONG)
    whole = message(model_float64=bytes(8 * LONG))
    received(decoder, whole)
    indices = encode_indices(np.arange(2**12), LONG)
    values = bytes(2**14) + whole[: 2**14]
    data = message(model_change=pb.ModelChange(base_plan_id=7, indices=indices, float64=values))

    assignment = received(decoder, *chunks_of(data, data.index(whole[:8])))

    assert assignment.model[: 2**12].tobytes() == values


MASKED: Fields = {"base_plan_id": 7, "uses_mask": True, "float32": bytes(16)}


class TestAChange:
    def receive(self, decoder: RoundDecoder, change: Fields) -> Assignment:
        return received(decoder, message(common_mask_key=KEY[::-1], model_change=change))

    def started(self) -> RoundDecoder:
        decoder = decoder_for(compressor=COMMON)
        received(decoder, message(common_mask_key=KEY))
        return decoder

    def test_may_be_empty(self) -> None:
        assert self.receive(self.started(), {"base_plan_id": 7}).model.tolist() == MODEL.tolist()

    def test_may_have_all_coordinates(self) -> None:
        indices = encode_indices(np.arange(Q), Q)
        change = {"base_plan_id": 7, "indices": indices, "float16": bytes(2 * Q)}

        assert self.receive(self.started(), change).model.tolist() == [0] * Q

    def test_may_use_the_mask_of_its_base(self) -> None:
        expected = MODEL.copy()
        expected[mask_for(COMMON, Q, KEY)] = 0

        assert self.receive(self.started(), MASKED).model.tolist() == expected.tolist()

    @pytest.mark.parametrize(
        ("change", "code"),
        [
            ({"base_plan_id": 8}, "invalid-value"),
            ({"indices": b"1"}, "invalid-value"),
            ({"float32": bytes(17)}, "invalid-value"),
            ({"float32": bytes(4 * Q + 4)}, "invalid-value"),
            ({"float32": bytes(12)}, "wrong-size"),
        ],
    )
    def test_must_fit_its_base(self, change: Fields, code: Any) -> None:
        with raises(code, "Round.model_change", MessageError):
            self.receive(self.started(), MASKED | change)

    @pytest.mark.parametrize("has_base", [False, True])
    def test_with_a_mask_needs_a_base_with_a_mask(self, has_base: bool) -> None:
        decoder = decoder_for()
        if has_base:
            received(decoder, message())

        with raises("invalid-value", "Round.model_change", MessageError):
            decoder.decode(message(model_change=MASKED))


class TestBuffers:
    FIRST = np.array([1.0, 2, 3])
    SECOND = np.array([1.0, 9, 3])

    def receive(self, copy: BufferCopy, **fields: Any) -> Any:
        """Decode a Round on a new stream."""
        decoder = RoundDecoder(sample_welcome(5, Q, 3), buffers=np.zeros(3), buffer_copy=copy)
        return received(decoder, message(**fields)).buffers.tolist()

    def started(self) -> BufferCopy:
        copy = BufferCopy()
        assert copy.id == 0
        self.receive(copy, buffers=self.FIRST.tobytes(), buffers_id=buffers_id(self.FIRST))
        return copy

    def change(self) -> Fields:
        indices = encode_indices(np.array([1]), 3)
        return {"buffers": self.SECOND[1].tobytes(), "buffer_indices": indices}

    def test_are_kept_across_streams(self) -> None:
        copy = self.started()
        second_id = buffers_id(self.SECOND)

        assert self.receive(copy, buffers_id=second_id, **self.change()) == [1, 9, 3]
        assert self.receive(copy, buffers_id=second_id) == [1, 9, 3]
        assert copy.id == second_id

    def test_are_discarded_if_their_id_differs(self) -> None:
        copy = self.started()

        with raises("mismatch", "buffers_id", ModelMismatchError):
            self.receive(copy, buffers_id=1, **self.change())

        assert copy.id == 0

    def test_have_no_id_in_a_run_without_buffers(self) -> None:
        with raises("mismatch", "buffers_id", ModelMismatchError):
            decoder_for().decode(message(buffers_id=buffers_id(np.zeros(0))))

    def test_without_an_id_are_no_base_for_changes(self) -> None:
        copy = self.started()

        assert self.receive(copy, buffers=self.SECOND.tobytes()) == [1, 9, 3]
        with raises("wrong-size", "Round.buffer_indices", MessageError):
            self.receive(copy, **self.change())


class Process:
    """A process with a copy of the model, in a run that sends updates as float32."""

    def __init__(self, weights: Any = MODEL, initial: Any = None, **changes: Any) -> None:
        settings = {"downlink_bits": 32, "compressor": COMMON} | changes
        welcome = sample_welcome(5, Q, 3, **settings)
        objective = Mock(dtype=np.dtype(np.float64), initial=initial)
        self.copy = ModelCopy(welcome, objective, script_weights=weights)
        self.decoder = RoundDecoder(welcome, copy=self.copy)
        self._common_key = KEY if settings["compressor"] is COMMON else b""

    def receive(self, **fields: Any) -> Any:
        data = message(model_id=self.copy.id + 1, common_mask_key=self._common_key, **fields)
        return received(self.decoder, data).model

    def update(self, *updates: Fields, **fields: Any) -> Any:
        sent: Fields = {"base_id": self.copy.id, "updates": updates} | fields
        return self.receive(model_updates=sent)


def ones(count: int = Q, **fields: Any) -> Fields:
    """An update that adds 1 to some coordinates."""
    return {"count": count, "values": np.ones(count, "<f4").tobytes()} | fields


class TestTheModelCopy:
    def test_follows_any_sequence_of_updates_without_changing_a_model_in_use(self) -> None:
        rng = random.Random(0)
        process = Process()
        expected = process.update().copy()
        kinds = [
            (ones(), np.arange(Q)),
            (ones(1, indices=encode_indices(np.array([5]), Q)), np.array([5])),
            (ones(4, mask_key=KEY[::-1]), mask_for(COMMON, Q, KEY[::-1])),
            (ones(4, mask_round=3), mask_for(COMMON, Q, KEY)),
        ]
        in_use = []

        for step in range(40):
            if step % 7 == 3:
                expected = MODEL * step
                model = process.receive(model_float32=expected.astype("<f4").tobytes())
            else:
                chosen = rng.choices(kinds, k=rng.randrange(3))
                for _, coordinates in chosen:
                    expected[coordinates] += 1
                model = process.update(*[each for each, _ in chosen], crc32=zlib.crc32(expected))
                assert not model.flags.writeable

            assert model.tolist() == expected.tolist()
            if rng.random() < 0.5:
                in_use.append((model[1:], expected[1:].tolist()))
            del model

        assert [part.tolist() for part, _ in in_use] == [values for _, values in in_use]

    def test_is_updated_in_place_if_nothing_refers_to_it(self) -> None:
        process = Process()
        process.receive(model_float64=MODEL.tobytes())

        memory = weakref.ref(process.update(ones()).base.obj)

        assert process.update(ones()).base.obj is memory()

    def test_empties_the_memory_pool_only_after_a_download(
        self, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        pool = ["a free block"]
        monkeypatch.setattr("comlad.arrays.memory._free_blocks", pool)
        process = Process()

        process.update(ones())
        assert pool
        process.receive(model_float64=MODEL.tobytes())
        process.update(ones())
        assert not pool

    def test_checks_a_short_last_block(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr("comlad.algorithms.compression._blockwise._CHECKED_VALUES", 4)
        values = np.array([0, 0, 0, 0, 0, np.inf], "<f4")

        with raises("not-finite", "values", MessageError):
            Process().update(ones(values=values.tobytes()))

    def test_starts_as_a_copy_of_the_weights_of_a_script(self) -> None:
        weights = MODEL.copy()
        process = Process(weights)
        weights[:] = 0

        assert process.copy.id == SentModel.initial(MODEL).id
        assert process.update(ones()).tolist() == (MODEL + 1).tolist()

    def test_starts_as_the_initial_model_without_changing_it(self) -> None:
        initial = MODEL * 2
        process = Process(initial=lambda _: initial, initial_key=KEY)

        assert process.update(ones()).tolist() == (MODEL * 2 + 1).tolist()
        assert initial.tolist() == (MODEL * 2).tolist()

    @pytest.mark.parametrize(
        ("initial", "key"), [(lambda _: MODEL, b""), (Mock(side_effect=OSError), KEY)]
    )
    def test_starts_empty_if_the_initial_model_is_unknown(self, initial: Any, key: bytes) -> None:
        process = Process(None, initial, initial_key=key)

        assert process.copy.id == 0
        with raises("mismatch", "base_id", MessageError):
            process.update()

    def test_derives_the_mask_of_any_round_from_a_round_robin_key(self) -> None:
        expected = MODEL.copy()
        expected[mask_for(COMMON, Q, round_mask_key(KEY[:12], 2))] += 1

        model = Process(round_robin_key=KEY[:12]).update(ones(4, mask_round=2))

        assert model.tolist() == expected.tolist()

    def test_takes_at_most_256_updates_at_once(self) -> None:
        process = Process()

        assert process.update(*[ones()] * MAX_UPDATES)[0] == MAX_UPDATES
        with raises("wrong-size", "updates", MessageError):
            process.update(*[ones()] * (MAX_UPDATES + 1))

    def test_takes_no_updates_of_a_different_model(self) -> None:
        with raises("mismatch", "base_id", MessageError):
            Process().update(base_id=1)

    @pytest.mark.parametrize(
        ("update", "compressor", "code", "key"),
        [
            (ones(0), COMMON, "invalid-value", "count"),
            (ones(Q + 1), COMMON, "invalid-value", "count"),
            (ones(Q - 1), COMMON, "wrong-size", "values"),
            (ones(3, mask_key=KEY), COMMON, "wrong-size", "indices"),
            (ones(4, mask_key=KEY[1:]), COMMON, "wrong-size", "ModelUpdate.mask_key"),
            (ones(4, mask_key=KEY, indices=b"1"), COMMON, "wrong-size", "ModelUpdate.mask_key"),
            (ones(4, mask_key=KEY, mask_round=3), COMMON, "wrong-size", "ModelUpdate.mask_key"),
            (ones(4, mask_key=b"1"), SEEDED, "wrong-size", "ModelUpdate.mask_key"),
            (ones(4, mask_key=KEY), SEEDED, "wrong-size", "ModelUpdate.mask_key"),
        ],
    )
    def test_has_no_id_after_an_invalid_update(
        self, update: Fields, compressor: Any, code: Any, key: str
    ) -> None:
        process = Process(compressor=compressor)
        sent = [pb.ModelUpdate(**ones()), pb.ModelUpdate(**update)]
        updates = pb.ModelUpdates(base_id=process.copy.id, updates=sent)

        with raises(code, key, MessageError):
            process.copy.updated(updates)

        assert process.copy.id == 0

    @pytest.mark.parametrize(
        ("update", "fields"), [(ones(), {"crc32": 0}), (ones(4, mask_round=2), {})]
    )
    def test_is_discarded_if_it_may_differ_from_the_server_s(
        self, update: Fields, fields: Fields
    ) -> None:
        process = Process()
        memory = weakref.ref(process.update().base.obj)

        with suppress(ModelMismatchError):
            process.update(update, **fields)

        assert process.copy.id == 0
        assert memory() is None
