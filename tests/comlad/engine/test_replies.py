"""Which replies are accepted, and whether they are enough to close a round."""

from dataclasses import replace
from unittest.mock import Mock

import numpy as np
import pytest
from comlad.engine._quorum import expected_byzantine
from samples import (
    GOOD,
    close_with,
    dense_payload,
    first_plan,
    kept_indices,
    payloads_for,
    small,
    sparse_payload,
    uncompressed,
)

from comlad.compression import Payload
from comlad.engine import Replies, ReplyCount, initial_state, quorum_shortfall
from comlad.errors import MessageError, Status
from comlad.experiment import Prepared

TRIM_1 = "trim = 1: drops 1 at each end and leaves none of 2 vectors; must be less"


def replies_to(prepared: Prepared) -> Replies:
    return Replies(prepared, first_plan(prepared))


@pytest.mark.parametrize("participants", [None, (0, 2, 3, 4)])
@pytest.mark.parametrize("arrived", [(4, 0, 3, 2), (4, 2)])
def test_rows_are_in_the_order_of_ids(
    participants: tuple[int, ...] | None, arrived: tuple[int, ...]
) -> None:
    prepared = uncompressed()
    replies = Replies(prepared, replace(first_plan(prepared), participants=participants))

    for device in arrived:
        replies.accept(device, np.full(6, float(device)).tobytes(), b"")

    assert replies.take_vectors().tolist() == [[device] * 6 for device in sorted(arrived)]


@pytest.mark.parametrize("indices", [[0, 0, 0], [2, 1, 3], [-1, 0, 1], [0, 1, 6], [0, 1], None])
def test_indices_are_checked_whatever_the_compressor(indices: list[int] | None) -> None:
    replies = replies_to(small())
    read = Payload(np.ones(3), b"", None if indices is None else np.array(indices))
    replies.compressors[0] = Mock(read=lambda *_: read)

    with pytest.raises(MessageError, match=r"must be ascending, distinct and below 6$|^3 values"):
        replies.accept(0, b"", b"")


def test_values_must_be_finite_in_the_type_of_the_rule() -> None:
    prepared = uncompressed()
    vars(prepared)["dtype"] = np.dtype(np.float32)  # as of a neural network
    replies = replies_to(prepared)

    replies.accept(0, np.full(6, 3e38).tobytes(), b"")
    with pytest.raises(MessageError, match=r"^4e\+38 as value 0: must be finite in float32$"):
        replies.accept(1, np.full(6, 4e38).tobytes(), b"")


def test_values_are_at_the_coordinates_that_the_server_chose_for_the_device() -> None:
    prepared = small("compressor.index=seeded")
    replies = replies_to(prepared)

    for device in range(5):
        replies.accept(device, GOOD.value_bytes, b"")

    chosen = [kept_indices(payload) for payload in payloads_for(prepared, replies.plan)]
    assert [np.flatnonzero(row).tolist() for row in replies.take_vectors()] == chosen
    assert chosen != [chosen[0]] * 5


def test_sparse_replies_are_stored_with_short_indices() -> None:
    dimension = 200_000
    problem = {"kind": "quadratic", "dimension": dimension}
    replies = replies_to(small("compressor.keep=0.1", problem=problem))
    sent = sparse_payload(
        dimension, np.arange(0, dimension, 10), np.ones(dimension // 10, np.float32)
    )

    replies.accept(3, sent.value_bytes, sent.index_bytes)

    (stored,) = replies.take_sparse()
    assert stored.indices.dtype == np.int32
    assert (stored.indices == sent.indices).all()


class TestReplies:
    def test_are_accepted_rejected_or_missing(self) -> None:
        replies = replies_to(small())

        replies.accept(3, GOOD.value_bytes, GOOD.index_bytes)
        replies.reject(1, "malformed")

        assert replies.accepted == [3]
        assert replies.rejected == {1: "malformed"}
        assert replies.missing() == [0, 2, 4]
        assert replies.all_replied({1, 3})
        assert not replies.all_replied({0, 1})
        assert replies.any_replied({0, 1})
        assert not replies.any_replied({0, 2})

    def test_cannot_be_replaced_by_a_second_one(self) -> None:
        replies = replies_to(small())
        replies.accept(3, GOOD.value_bytes, GOOD.index_bytes)
        replies.reject(1, "malformed")

        for device in (1, 3):
            with pytest.raises(MessageError, match="a second reply of device") as caught:
                replies.accept(device, GOOD.value_bytes, GOOD.index_bytes)
            assert caught.value.status == Status.ALREADY_EXISTS
            replies.reject(device, "again")
        assert replies.rejected == {1: "malformed"}
        assert replies.stray == [(1, "again"), (3, "again")]


class TestExpectedByzantine:
    """Ten devices of which f = 3 may be Byzantine; Multi-Krum needs 2f + 3 vectors."""

    def f(self, accepted: int, rejected: int = 0, missing: str | None = None) -> int:
        changes = () if missing is None else (f"devices.missing='{missing}'",)
        rule = {"kind": "multi-krum"}
        prepared = small("devices.count=10", "devices.byzantine=3", *changes, aggregator=rule)
        return expected_byzantine(prepared, ReplyCount(accepted, rejected, faulty=rejected))

    def test_is_lowered_by_every_rejected_reply(self) -> None:
        assert [self.f(10 - rejected, rejected) for rejected in range(5)] == [3, 2, 1, 0, 0]

    def test_is_lowered_by_missing_devices_only_if_the_rule_needs_it(self) -> None:
        assert [self.f(accepted) for accepted in (9, 8, 7, 6, 5)] == [3, 2, 2, 1, 1]

    def test_is_lowered_by_every_missing_device_on_request(self) -> None:
        assert [self.f(accepted, missing="fault") for accepted in (9, 8, 7, 6)] == [2, 1, 0, 0]


def test_one_honest_straggler_does_not_reverse_the_step() -> None:
    """Of ten devices two are Byzantine, and one honest one is missing."""
    prepared = small(
        "devices.count=10",
        "devices.byzantine=[8, 9]",
        compressor={"kind": "identity", "dtype": "float64"},
        aggregator={"kind": "trimmed-mean"},
        step={"learning_rate": 1.0},
    )
    plan, state = first_plan(prepared), initial_state(prepared)
    payloads = {i: dense_payload(np.full(6, -1e6 if i > 7 else 1.0)) for i in range(1, 10)}

    state, _ = close_with(prepared, plan, state, payloads)

    assert state.model.tolist() == [-1.0] * 6


class TestQuorumShortfall:
    """Of five devices one may be Byzantine; the trimmed mean drops one value at each end."""

    @pytest.mark.parametrize(("accepted", "rejected"), [(5, 0), (4, 0), (3, 0), (4, 1), (3, 2)])
    def test_is_none_with_enough_replies_for_the_rule(self, accepted: int, rejected: int) -> None:
        assert quorum_shortfall(small(), ReplyCount(accepted, rejected, faulty=rejected)) is None

    @pytest.mark.parametrize(
        ("rejected", "count"),
        [(0, "2 of 5 devices replied"), (3, "2 of 5 replies accepted, 3 rejected")],
    )
    def test_says_what_the_rule_needs(self, rejected: int, count: str) -> None:
        assert (
            quorum_shortfall(small(), ReplyCount(2, rejected, faulty=rejected))
            == f"{count}: {TRIM_1}"
        )

    def test_says_why_replies_were_rejected(self) -> None:
        replies = replies_to(small())
        for device in range(5):
            replies.reject(device, "nan as value 0: must be finite")

        assert replies.shortfall() == (
            "0 of 5 replies accepted, 5 rejected; device 0 sent nan as value 0: must be finite"
        )

    def test_says_what_the_quorum_is(self) -> None:
        prepared = small("devices.quorum=4")

        assert quorum_shortfall(prepared, ReplyCount(3, 2, faulty=2)) == (
            "3 of 5 replies accepted, 2 rejected: must be 4, the quorum"
        )
        assert quorum_shortfall(prepared, ReplyCount(4)) is None

    def test_requires_only_one_reply_for_a_decodable_code(self) -> None:
        prepared = small(
            "devices.count=9",
            "devices.byzantine=2",
            coding={"kind": "draco-cyclic", "load": 5},
            compressor={"kind": "identity"},
        )

        assert quorum_shortfall(prepared, ReplyCount(1)) is None
        assert quorum_shortfall(prepared, ReplyCount(0)) == "no device replied"
