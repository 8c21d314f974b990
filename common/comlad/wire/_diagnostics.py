"""Encode and validate the facts about a process from which the server derives warnings."""

from typing import NamedTuple

from comlad.errors import MessageError
from comlad.v1 import training_pb2 as pb
from comlad.wire._pieces import field_head, parse

_TAG = field_head(pb.TrainRequest.DIAGNOSTICS_FIELD_NUMBER, size=0)[:-1]
_MAX_BYTES = 32


class Diagnostics(NamedTuple):
    """The unverified statements that precede a reply."""

    has_unsaved_state: bool = False  # a restart would lose the devices' state
    update_digest: int = 0  # of a script's update before compression; 0 if there is none


def encode_diagnostics(diagnostics: Diagnostics) -> bytes:
    """Serialize a Diagnostics message; the result is empty if there is nothing to report."""
    if not any(diagnostics):
        return b""
    message = pb.Diagnostics(
        has_unsaved_state=diagnostics.has_unsaved_state, update_digest=diagnostics.update_digest
    )
    return pb.TrainRequest(diagnostics=message).SerializeToString()


def is_diagnostics(data: bytes) -> bool:
    """Return True if a serialized TrainRequest looks like a Diagnostics message."""
    return len(data) <= _MAX_BYTES and data[: len(_TAG)] == _TAG


def parse_diagnostics(data: bytes) -> Diagnostics:
    """Return the content of a serialized Diagnostics message, or raise MessageError."""
    request = parse(pb.TrainRequest, data)
    if request.WhichOneof("event") != "diagnostics":
        raise MessageError("diagnostics must be the only event in its message", key="event")
    message = request.diagnostics
    return Diagnostics(message.has_unsaved_state, message.update_digest)
