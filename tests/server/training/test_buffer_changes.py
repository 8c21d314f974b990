"""Changes to the buffers on the wire, between a broadcast and a device's decoder."""

from dataclasses import replace

import numpy as np
import pytest
from support.reply_samples import messages_to, round_to, sample_welcome
from support.samples import first_plan, small

from comlad.algorithms.compression import encode_indices
from comlad.algorithms.estimators import Vector
from comlad.errors import MessageError
from comlad.rounds.buffers import BufferHistory, EncodedBuffers, buffers_id, decode_buffers
from comlad.rounds.plan import Assignment, RoundPlan
from comlad.rounds.stages.downlink import Downlink
from comlad_device.connection.round_decoder import BufferCopy, ModelMismatchError, RoundDecoder
from comlad_server.ledger.downloads import DownloadPurposes
from comlad_server.training.broadcast import Broadcast, BufferEncoder

B = 1000
PLAN = first_plan(small())
STREAM = (4,)


def version(number: int) -> Vector:
    """Version v changes the value at position v - 1."""
    return (np.arange(B) < number).astype(np.float32)


def plan_at(number: int) -> RoundPlan:
    history = BufferHistory.start(version(0), saved={})
    assert history is not None
    for earlier in range(number):
        history = history.advance(version(earlier), version(earlier + 1))
    return replace(
        PLAN, plan_id=number, buffers=version(number), buffers_id=history.id, buffer_history=history
    )


def broadcast_at(number: int, base_id: int | None) -> Broadcast:
    return Broadcast(plan_at(number), Downlink()).given_buffers(base_id)


def receive(broadcast: Broadcast, copy: BufferCopy) -> Vector:
    """Decode a round on a new stream."""
    decoder = RoundDecoder(sample_welcome(5, 6, 1), buffers=version(0), buffer_copy=copy)
    assignment = decoder.decode(round_to(broadcast, STREAM))
    assert isinstance(assignment, Assignment)
    return assignment.buffers


# After version 255, the history needs a wider type.
@pytest.mark.parametrize(("known", "current"), [(0, 0), (0, 1), (2, 5), (0, 5), (254, 259)])
def test_a_device_catches_up_from_any_earlier_version(known: int, current: int) -> None:
    copy = BufferCopy()
    receive(broadcast_at(known, copy.id), copy)
    broadcast = broadcast_at(current, copy.id)

    buffers = receive(broadcast, copy)

    assert buffers.tobytes() == version(current).tobytes()
    assert len(round_to(broadcast, STREAM)) < B  # all buffers take 4 B bytes


def test_a_device_with_unknown_buffers_receives_all_values() -> None:
    # The server has resumed from a checkpoint that is older than the device's buffers.
    copy = BufferCopy()
    receive(broadcast_at(5, copy.id), copy)

    buffers = receive(broadcast_at(2, copy.id), copy)

    assert buffers.tobytes() == version(2).tobytes()


@pytest.mark.parametrize("current", [4, 5])
def test_a_device_discards_its_buffers_if_changes_do_not_fit(current: int) -> None:
    copy = BufferCopy()
    receive(broadcast_at(0, copy.id), copy)

    with pytest.raises(ModelMismatchError):
        receive(broadcast_at(current, buffers_id(version(4))), copy)

    assert copy.id == 0


def test_claims_of_many_versions_share_a_few_encodings() -> None:
    encoder = BufferEncoder(plan_at(100))
    claims = [*(buffers_id(version(number)) for number in range(101)), *range(100), 2**64 - 1]

    encodings = [encoder.for_base(claim) for claim in claims]

    # The ages 0, 1, 2, 4, …, 128, and all buffers for an unknown id.
    assert len({id(encoding) for encoding in encodings}) == 10


def test_streams_with_different_buffers_share_no_chunks() -> None:
    # Both the changes and the whole buffers fill several chunks.
    versions = [np.zeros(2**18, np.float32) for _ in range(3)]
    versions[1][: 2**16] = 1
    versions[2][: 2**17] = np.arange(2**17) + 2
    history = BufferHistory.start(versions[0], saved={})
    assert history is not None
    history = history.advance(versions[0], versions[1]).advance(versions[1], versions[2])
    plan = replace(PLAN, buffers=versions[2], buffers_id=history.id, buffer_history=history)
    shared = Broadcast(plan, Downlink())

    for base_id in (0, buffers_id(versions[1])):
        messages = messages_to(shared.given_buffers(base_id), STREAM)
        alone = messages_to(Broadcast(plan, Downlink()).given_buffers(base_id), STREAM)
        assert list(messages) == list(alone)


@pytest.mark.parametrize(("known", "purpose"), [(4, "rounds"), (1, "recovery"), (9, "recovery")])
def test_catching_up_after_a_restart_is_recovery(known: int, purpose: str) -> None:
    broadcast = broadcast_at(5, buffers_id(version(known)))

    assert DownloadPurposes(with_model=STREAM).begin(STREAM, broadcast, None) == purpose


@pytest.mark.parametrize(("base_id", "purpose"), [(0, "setup"), (None, "rounds")])
def test_the_first_buffers_are_setup_only_if_changes_follow(
    base_id: int | None, purpose: str
) -> None:
    assert DownloadPurposes().begin(STREAM, broadcast_at(0, base_id), None) == purpose


@pytest.mark.parametrize(
    ("values", "indices"),
    [
        (b"", b"\x01"),
        (bytes(5), encode_indices(np.array([0]), B)),
        (bytes(8), encode_indices(np.array([0]), B)),
        (bytes(4 * B + 4), b"\xff" * B),
        (bytes(4), encode_indices(np.array([B]), B + 1)),
        (bytes(4), b"\xff" * 10_000),
        (np.float32("nan").tobytes(), encode_indices(np.array([0]), B)),
    ],
    ids=["no values", "partial", "too few indices", "too many", "beyond", "long code", "NaN"],
)
def test_rejects_malformed_changes(values: bytes, indices: bytes) -> None:
    with pytest.raises(MessageError):
        decode_buffers(EncodedBuffers(values, indices), base=version(0))
