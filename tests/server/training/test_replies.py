"""The validation of replies, one at a time and in batches."""

import mmap
import zlib
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import Mock

import numpy as np
import pytest
from support.reply_samples import shared_run
from support.samples import (
    GOOD,
    accept,
    accepted_vectors,
    draws,
    first_plan,
    initial_state,
    kept_indices,
    payloads_for,
    replies_to,
    small,
    sparse_payload,
    uncompressed,
)

from comlad.algorithms.compression import COMPRESSORS, Attachments, Buffer, Payload, encode_indices
from comlad.algorithms.compression._blockwise import EncodedValues
from comlad.errors import MessageError, Status
from comlad.rounds.plan import LastAccepted, ServerState
from comlad_server.coordinator import inputs
from comlad_server.setup.prepared import PreparedRun
from comlad_server.training.hooks import RoundHook
from comlad_server.training.replies import Replies
from comlad_server.training.round import plan_round
from comlad_server.training.stages.vectors import DenseVectors, SparseVectors

DENSE = 'compressor={kind="identity", dtype="float64"}'


def first_replies(prepared: PreparedRun, **options: Any) -> Replies:
    coordinator = prepared.coordinator()
    coordinator.open(0)
    return Replies(prepared.method, first_plan(prepared), coordinator, **options)


def replies_read_by(read: Callable[..., Payload]) -> Replies:
    """The replies to a method whose custom compressor has this `read`."""
    prepared = shared_run()
    compressor = cast("Any", SimpleNamespace(read=read))
    method = replace(prepared.method, compressor=compressor)
    return Replies(method, first_plan(prepared), first_replies(prepared).coordinator)


@pytest.mark.parametrize("participants", [None, (0, 2, 3, 4)])
@pytest.mark.parametrize("arrived", [(4, 0, 3, 2), (4, 2)])
def test_rows_are_in_the_order_of_ids(
    participants: tuple[int, ...] | None, arrived: tuple[int, ...]
) -> None:
    prepared = shared_run(DENSE)
    replies = replies_to(prepared, replace(first_plan(prepared), participants=participants))

    for device in arrived:
        accept(replies, device, np.full(6, float(device)).tobytes(), b"")

    vectors = replies.updates.collector.take(sorted(arrived))
    assert isinstance(vectors, DenseVectors)
    assert vectors.rows[:, :].tolist() == [[i] * 6 for i in sorted(arrived)]


@pytest.mark.parametrize("indices", [[0, 0, 0], [2, 1, 3], [-1, 0, 1], [0, 1, 6], [0, 1], None])
def test_checks_the_indices_of_a_custom_compressor(indices: list[int] | None) -> None:
    read = Payload(np.ones(3), b"", None if indices is None else np.array(indices))
    replies = replies_read_by(lambda *_: read)

    with pytest.raises(MessageError):
        accept(replies, 0, b"", b"")


def test_values_must_be_finite_in_the_type_of_the_aggregator() -> None:
    prepared = uncompressed()
    vars(prepared.method)["dtype"] = np.dtype(np.float32)  # as for a neural network
    replies = first_replies(prepared)

    accept(replies, 0, np.full(6, 3e38).tobytes(), b"")
    with pytest.raises(MessageError, match="value 0 of the reply overflows float32"):
        accept(replies, 1, np.full(6, 4e38).tobytes(), b"")


def test_names_the_first_value_that_is_not_finite_in_a_short_last_block(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("comlad.algorithms.compression._blockwise._CHECKED_VALUES", 4)

    with pytest.raises(MessageError, match=r"value 5 of the reply is not finite \(-inf\)"):
        accept(first_replies(shared_run(DENSE)), 0, np.array([0] * 5 + [-np.inf]).tobytes(), b"")


@pytest.mark.parametrize(
    ("stage", "count", "expected"),
    [
        ("reads_signs", 2, np.int8),
        ("accepts_encoded_values", 1, EncodedValues),
        ("accepts_encoded_values", 2, np.float32),  # a batch is decoded at once
        ("", 1, np.float32),
    ],
)
def test_decodes_values_only_as_far_as_the_aggregator_needs(
    stage: str, count: int, expected: Any
) -> None:
    prepared = shared_run('compressor={kind="chunk-quantization", bits=1}')
    aggregator = Mock(reads_signs=False, accepts_encoded_values=False)
    setattr(aggregator, stage, True)
    method = replace(prepared.method, aggregator=aggregator)
    replies = Replies(method, first_plan(prepared), first_replies(prepared).coordinator)
    sent = method.compressor.compress(np.array([1.0, -1] * 3), draws())

    assert not replies.accept_all([(device, sent.value_bytes, b"") for device in range(count)])

    _, payloads = aggregator.new_collector().add.call_args.args
    assert [payload.values[:].tolist() for payload in payloads] == [[1, -1] * 3] * count
    values = payloads[0].values
    assert (values.dtype if isinstance(values, np.ndarray) else type(values)) == expected


@pytest.mark.parametrize("finds_nonzero", [False, True])
def test_finds_the_updates_that_are_not_all_zeros(finds_nonzero: bool) -> None:
    dimension = 2**15 + 1  # the last block has one value
    prepared = shared_run(f'problem={{kind="quadratic", dimension={dimension}}}', DENSE)
    replies = first_replies(prepared, finds_nonzero=finds_nonzero)
    zeros = np.zeros(dimension)

    replies.accept_all([(3, zeros.tobytes(), b""), (1, np.append(zeros[1:], 1).tobytes(), b"")])

    assert replies.nonzero == ({1} if finds_nonzero else set())


@pytest.mark.parametrize("finds_nonzero", [False, True])
def test_releases_the_pages_of_a_spooled_reply_after_each_pass(
    finds_nonzero: bool, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    drop_pages = Mock()
    monkeypatch.setattr("comlad.arrays.memory._spool_directory", tmp_path)
    monkeypatch.setattr("comlad.arrays.memory.drop_pages", drop_pages)
    prepared = shared_run(DENSE)
    replies = first_replies(prepared, finds_nonzero=finds_nonzero)
    replies.updates.collector = Mock()

    accept(replies, 0, memoryview(mmap.mmap(-1, 6 * 8)), b"")

    assert drop_pages.call_count == 1 + finds_nonzero


@pytest.mark.parametrize(
    ("budget", "steps", "allowed"),
    [
        (["local.budget_s=1"], 3, None),
        (["local.budget_s=1"], 4, "below 4"),
        ([], 1, "0 without a time budget"),
    ],
)
def test_only_a_time_budget_allows_fewer_steps(budget: list[str], steps: int, allowed: Any) -> None:
    replies = first_replies(shared_run("local.steps=4", *budget))

    errors = replies.accept_all([part(2)], [Attachments(steps=steps)])

    expected = [f"steps must be {allowed}, but is {steps}"] if allowed else []
    assert [str(error) for error in errors.values()] == expected
    assert replies.cohort.steps == ({} if allowed else {2: steps})


def test_the_buffers_of_a_reply_are_changes_to_those_of_the_plan() -> None:
    replies = replies_to(shared_run(), replace(first_plan(shared_run()), buffers=np.ones(3)))
    change = Attachments(buffers=bytes(8), buffer_indices=encode_indices(np.array([2]), 3))

    errors = replies.accept_all(
        [part(0), part(1), part(2)], [change, Attachments(), Attachments(buffers=bytes(8))]
    )

    buffers = {device: values.tolist() for device, values in replies.updates.buffers.items()}
    assert buffers == {0: [1, 1, 0], 1: [1, 1, 1]}
    assert (list(errors), replies.cohort.accepted) == ([2], {0, 1})


@pytest.mark.parametrize("has_state", [False, True])
def test_a_reply_identifies_a_state_that_is_saved_to_disk(has_state: bool) -> None:
    settings = ["devices.overlap=true", "local.steps=2", "coding={}"] if has_state else []
    replies = first_replies(shared_run(*settings))
    batch = [part(3, 3), part(1, 1)]

    replies.accept_all(batch)

    checksums = {device: zlib.crc32(values) for device, values, _ in batch}
    assert replies.updates.checksums == (checksums if has_state else {})
    assert not replies.updates.buffers


def test_values_are_at_the_coordinates_that_the_server_chose_for_the_device() -> None:
    prepared = small("compressor.index=seeded")
    replies = first_replies(prepared)

    for device in range(5):
        accept(replies, device, GOOD.value_bytes, b"")

    chosen = [kept_indices(payload) for payload in payloads_for(prepared, replies.plan)]
    assert [np.flatnonzero(row).tolist() for row in accepted_vectors(replies).values()] == chosen
    assert chosen != [chosen[0]] * 5


def test_a_single_device_may_have_its_own_mask() -> None:
    prepared = small(
        "compressor.index=seeded", devices={"count": 1}, coding=None, aggregator=None, attack=None
    )

    assert not first_replies(prepared).accept_all([(0, GOOD.value_bytes, b"")])


def test_sparse_replies_are_stored_with_short_indices() -> None:
    dimension = 70_000
    problem = {"kind": "quadratic", "dimension": dimension}
    replies = first_replies(small("compressor.keep=0.1", problem=problem))
    sent = sparse_payload(
        dimension, np.arange(0, dimension, 10), np.ones(dimension // 10, np.float32)
    )

    accept(replies, 3, sent.value_bytes, sent.index_bytes)

    vectors = replies.updates.collector.take([3])
    assert isinstance(vectors, SparseVectors)
    (stored,) = vectors.rows
    assert stored.indices.dtype == np.int32
    assert (stored.indices == sent.indices).all()


class TestReplies:
    def test_are_accepted_rejected_or_missing(self) -> None:
        replies = first_replies(shared_run())

        accept(replies, 3, GOOD.value_bytes, GOOD.index_bytes)
        replies.reject(1, MessageError("malformed"))

        assert replies.cohort.accepted == {3}
        assert replies.cohort.rejected == {1: "malformed"}
        assert replies.cohort.missing == {0, 2, 4}
        assert replies.cohort.all_replied({1, 3})
        assert not replies.cohort.all_replied({0, 1})
        assert replies.cohort.any_replied({0, 1})
        assert not replies.cohort.any_replied({0, 2})

    def test_cannot_be_replaced_by_a_second_one(self) -> None:
        replies = first_replies(shared_run())
        accept(replies, 3, GOOD.value_bytes, GOOD.index_bytes)
        replies.reject(1, MessageError("malformed"))

        for device in (1, 3):
            with pytest.raises(MessageError) as caught:
                accept(replies, device, GOOD.value_bytes, GOOD.index_bytes)
            assert (caught.value.code, caught.value.status) == ("unexpected", Status.ALREADY_EXISTS)
            replies.reject(device, MessageError("again"))
        assert replies.cohort.rejected == {1: "malformed"}
        assert replies.stray == [(1, "again"), (3, "again")]


def part(device: int, value: float = 1.0) -> tuple[int, bytes, bytes]:
    """A well-formed reply for `small()` with four equal values."""
    return device, np.full(4, value, np.float32).tobytes(), GOOD.index_bytes


def statuses(errors: dict[int, Exception]) -> list[tuple[int, Status]]:
    return [(i, error.status) for i, error in errors.items() if isinstance(error, MessageError)]


def first_values(replies: Replies) -> dict[int, float]:
    return {device: vector[0] for device, vector in accepted_vectors(replies).items()}


class TestBatches:
    @pytest.mark.parametrize("block", [5, 24, 2**20])  # one, four or all replies at a time
    def test_accept_the_valid_replies_among_hostile_ones(
        self, block: int, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr("comlad_server.training.replies._BLOCK_VALUES", block)
        prepared = shared_run("devices.count=8")
        plan = replace(first_plan(prepared), participants=tuple(range(7)))
        replies = replies_to(prepared, plan)
        batch = [
            part(4, 4),
            part(1, np.nan),
            part(4, 9),  # a duplicate of a valid reply
            (2, b"short", GOOD.index_bytes),
            part(1),  # a second attempt
            part(7),  # not a participant
            part(0, 2),
            (3, GOOD.value_bytes, b"\xff"),
            part(5, 5),
        ]

        errors = replies.accept_all(batch)

        invalid = Status.INVALID_ARGUMENT
        duplicate = Status.ALREADY_EXISTS
        assert statuses(errors) == [
            (1, invalid),
            (2, duplicate),
            (3, invalid),
            (4, duplicate),
            (5, Status.FAILED_PRECONDITION),
            (7, invalid),
        ]
        for position, error in errors.items():
            assert isinstance(error, MessageError)
            replies.reject(batch[position][0], error)
        cohort = replies.cohort
        assert (sorted(cohort.rejected), cohort.missing, cohort.not_finite_count) == (
            [1, 2, 3],
            {6},
            1,
        )
        assert [device for device, _ in replies.stray] == [4, 1, 7]
        assert first_values(replies) == {0: 2, 4: 4, 5: 5}

    def test_ignore_one_reply_of_an_excluded_device(self) -> None:
        replies = first_replies(shared_run())
        replies.coordinator.handle(inputs.Excluded(2, "banned"))

        errors = replies.accept_all([part(2), part(0), part(2)])

        assert statuses(errors) == [(2, Status.ALREADY_EXISTS)]
        assert first_values(replies) == {0: 1}

    @pytest.mark.parametrize(("block", "sizes"), [(5, [1, 1, 1]), (17, [2, 1])])
    def test_have_a_limited_number_of_values(
        self, block: int, sizes: list[int], monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr("comlad_server.training.replies._BLOCK_VALUES", block)
        replies = first_replies(shared_run())
        replies.updates.collector = collector = Mock()

        replies.accept_all([part(0), part(1), part(2)])

        assert [len(call.args[0]) for call in collector.add.call_args_list] == sizes

    def test_reject_a_reply_of_an_excluded_device_that_does_not_participate(self) -> None:
        replies = replies_to(
            shared_run(), replace(first_plan(shared_run()), participants=(0, 1, 3, 4))
        )
        replies.coordinator.handle(inputs.Excluded(2, "banned"))

        assert statuses(replies.accept_all([part(2)])) == [(0, Status.FAILED_PRECONDITION)]

    def test_may_mix_compressed_and_uncompressed_replies(self) -> None:
        prepared = small(estimator={"kind": "ef21", "start": "warm"})
        state = replace(initial_state(prepared), round=1, last_accepted={1: LastAccepted(1)})
        replies = replies_to(prepared, plan_round(prepared.method, state))
        whole = np.full(6, 7, np.float32).tobytes()

        errors = replies.accept_all([(0, whole, b""), part(1), (2, whole, b""), part(3)])

        assert statuses(errors) == [(3, Status.INVALID_ARGUMENT)]
        assert first_values(replies) == {0: 7, 1: 1, 2: 7}

    def test_survive_a_bug_in_a_custom_compressor(self) -> None:
        compressor = shared_run().method.compressor
        bug = ZeroDivisionError()

        def read(values: bytes, *others: Any) -> Payload:
            if not any(values):
                raise bug
            return compressor.read(values, *others)

        replies = replies_read_by(read)

        assert replies.accept_all([part(0), part(1, 0), part(2)]) == {1: bug}
        assert first_values(replies) == {0: 1, 2: 1}

    def test_give_no_second_attempt_after_a_hook_has_rejected_a_reply(self) -> None:
        class Signed(RoundHook):
            def received(
                self, device: int, values: Buffer, indices: bytes, attached: Attachments
            ) -> None:
                if attached.samples != 7:
                    raise MessageError("the reply is not signed")

        prepared = shared_run()
        signed = Attachments(samples=7)
        coordinator = first_replies(prepared).coordinator
        replies = Replies(prepared.method, first_plan(prepared), coordinator, [Signed().received])

        errors = replies.accept_all([part(0), part(0), part(1)], [Attachments(), signed, signed])

        assert statuses(errors) == [(0, Status.INVALID_ARGUMENT), (1, Status.ALREADY_EXISTS)]
        assert first_values(replies) == {1: 1}


@pytest.mark.parametrize("kind", COMPRESSORS.builtin)
def test_the_replies_of_a_diverged_run_are_rejected_as_not_finite(kind: str) -> None:
    """The coordinator diagnoses divergence from this code."""
    required = {"qsgd": {"levels": 4}}.get(kind, {})
    keep = {"keep": 4} if hasattr(COMPRESSORS.lookup(kind), "kept_count") else {}
    prepared = small(compressor={"kind": kind} | required | keep)
    plan = plan_round(prepared.method, ServerState(1, np.full(6, 1e308)))
    payloads = enumerate(payloads_for(prepared, plan))

    errors = replies_to(prepared, plan).accept_all(
        [(device, payload.value_bytes, payload.index_bytes) for device, payload in payloads]
    )

    assert [getattr(error, "code", None) for error in errors.values()] == ["not-finite"] * 5
