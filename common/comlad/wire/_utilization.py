"""Encode and validate a device's report on the time that it has spent computing."""

from comlad.errors import MessageError
from comlad.v1 import training_pb2 as pb
from comlad.wire._pieces import field_head, parse
from comlad.wire._time_shares import Utilization

_TAG = field_head(pb.TrainRequest.UTILIZATION_FIELD_NUMBER, size=0)[:-1]
_MAX_BYTES = 32
# A longer period is implausible, and could make a sum of periods overflow.
_MAX_ELAPSED_S = 1e9


def encode_utilization(utilization: Utilization) -> bytes:
    message = pb.Utilization(computing_s=utilization.computing_s, elapsed_s=utilization.elapsed_s)
    return pb.TrainRequest(utilization=message).SerializeToString()


def is_utilization(data: bytes) -> bool:
    """Return True if a serialized TrainRequest looks like a Utilization message."""
    return len(data) <= _MAX_BYTES and data[: len(_TAG)] == _TAG


def parse_utilization(data: bytes) -> Utilization:
    """Return the content of a serialized Utilization message, or raise MessageError."""
    request = parse(pb.TrainRequest, data)
    if request.WhichOneof("event") != "utilization":
        raise MessageError("utilization must be the only event in its message", key="event")

    message = request.utilization
    if not 0 <= message.computing_s <= message.elapsed_s <= _MAX_ELAPSED_S:
        reason = f"Utilization requires 0 ≤ computing_s ≤ elapsed_s ≤ {_MAX_ELAPSED_S:g}"
        raise MessageError(reason, key="computing_s")
    return Utilization(round(message.computing_s, 3), round(message.elapsed_s, 3))
