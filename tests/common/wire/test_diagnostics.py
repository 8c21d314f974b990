"""A process's diagnostics are validated like any other message from the network."""

import pytest

from comlad.errors import MessageError
from comlad.wire import WORKING, Diagnostics, encode_diagnostics, is_diagnostics, parse_diagnostics

LARGEST = Diagnostics(has_unsaved_state=True, update_digest=2**64 - 1)
ENCODED = encode_diagnostics(LARGEST)


def test_round_trip() -> None:
    assert is_diagnostics(ENCODED)
    assert not is_diagnostics(WORKING)
    assert parse_diagnostics(ENCODED) == LARGEST


@pytest.mark.parametrize("length", range(2, len(ENCODED)))
def test_rejects_a_truncated_message(length: int) -> None:
    with pytest.raises(MessageError):
        parse_diagnostics(ENCODED[:length])


def test_rejects_a_message_with_a_second_event() -> None:
    with pytest.raises(MessageError):
        parse_diagnostics(ENCODED + WORKING)


def test_a_long_message_is_not_taken_for_diagnostics() -> None:
    assert not is_diagnostics(ENCODED * 100)
