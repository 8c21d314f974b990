"""The changes of a model's buffers, compared with a plain list of their versions."""

import hashlib

import numpy as np
import pytest
from support.expected_errors import raises

from comlad.algorithms.compression import encode_indices
from comlad.errors import ErrorCode, MessageError
from comlad.rounds.buffers import (
    BufferHistory,
    EncodedBuffers,
    buffers_id,
    decode_buffers,
    encode_buffers,
)

# Few values, so that a version often equals an earlier one. The zeros differ only in their bits.
VALUES = np.array([0.0, -0.0, 1.0], np.float32)


def test_the_history_knows_the_changes_since_every_version_even_after_restarts() -> None:
    rng = np.random.default_rng(0)
    versions = [np.zeros(4, np.float32)]
    history = BufferHistory.start(versions[0], saved={})
    for _ in range(30):
        assert history is not None
        old = versions[-1]
        new = np.where(rng.random(4) < 0.3, rng.choice(VALUES, 4), old)
        earlier = history
        earlier_changes = earlier.changed_in.tolist()
        history = BufferHistory.start(new, earlier.advance(old, new).to_arrays())
        if new.tobytes() != old.tobytes():
            versions.append(new)

        assert history is not None
        assert earlier.changed_in.tolist() == earlier_changes  # a checkpoint may still save it
        assert history.id == buffers_id(new)
        newest_first = [version.tobytes() for version in reversed(versions)]
        bits = np.array(versions[::-1]).view(np.uint32)
        for age, version in enumerate(reversed(versions)):
            assert history.age_of(buffers_id(version)) == newest_first.index(version.tobytes())
            changed = (bits[: age + 1] != bits[0]).any(axis=0)
            assert history.changed_within(age).tolist() == changed.tolist()
        assert history.age_of(buffers_id(np.full(4, 7, np.float32))) is None


def test_an_age_beyond_the_history_does_not_mark_a_constant() -> None:
    history = BufferHistory.start(np.zeros(2), saved={})
    assert history is not None

    history = history.advance(np.zeros(2), np.array([1.0, 0.0]))

    assert history.changed_within(8).tolist() == [True, False]


def test_a_model_without_buffers_has_no_history() -> None:
    assert BufferHistory.start(np.zeros(0), saved={}) is None


def test_the_id_is_the_start_of_the_sha256() -> None:
    digest = hashlib.sha256(VALUES[::2].tobytes()).digest()

    assert buffers_id(VALUES[::2]).to_bytes(8, "little") == digest[:8]


@pytest.mark.parametrize(("size", "dtype"), [(1, "<f8"), (17, "<f2"), (41, "<f2"), (70, "<f4")])
def test_a_message_has_the_shorter_form_and_leaves_its_base_unchanged(
    size: int, dtype: str
) -> None:
    rng = np.random.default_rng(0)
    base = np.zeros(size, dtype)
    assert encode_buffers(base, changed=base != 0) == (b"", b"")
    assert decode_buffers(EncodedBuffers(), base) is base

    for count in range(1, size + 1):
        changed = rng.permutation(size) < count
        buffers = np.where(changed, 1 + np.arange(size), 0).astype(dtype)
        sparse = buffers[changed].tobytes(), encode_indices(np.flatnonzero(changed), size)
        is_shorter = len(b"".join(sparse)) < buffers.nbytes

        encoded = encode_buffers(buffers, changed)
        decoded = decode_buffers(encoded, base)

        assert encoded == (sparse if is_shorter else (buffers.tobytes(), b""))
        assert decoded.tobytes() == buffers.tobytes()
        assert not decoded.flags.writeable
        assert not base.any()


def test_a_peer_may_send_indices_for_all_values() -> None:
    encoded = EncodedBuffers(VALUES.tobytes(), encode_indices(np.arange(3), 3))

    assert decode_buffers(encoded, np.ones(3, np.float32)).tobytes() == VALUES.tobytes()


@pytest.mark.parametrize(
    ("values", "has_indices", "code"),
    [
        (b"", True, "wrong-size"),
        (bytes(5), True, "wrong-size"),
        (bytes(16), True, "wrong-size"),
        (np.float32("inf").tobytes(), True, "not-finite"),
        (bytes(8), False, "wrong-size"),
        (bytes(16), False, "wrong-size"),
        (bytes(8) + np.float32("nan").tobytes(), False, "not-finite"),
    ],
    ids=["none", "partial", "too many", "infinite", "too short", "too long", "NaN"],
)
def test_rejects_invalid_values(values: bytes, has_indices: bool, code: ErrorCode) -> None:
    indices = encode_indices(np.array([0]), 3) if has_indices else b""

    with raises(code, "buffers", error=MessageError):
        decode_buffers(EncodedBuffers(values, indices), base=VALUES)
