"""Encode and check Reports: what devices measured on samples that they hold out of their own."""

import math
from collections.abc import Mapping, Sequence

from comlad.errors import MessageError
from comlad.runs import ClaimedMetrics
from comlad.v1 import training_pb2 as pb
from comlad.wire._control import parse_request

# The first byte of a serialised TrainRequest with a Report.
_TAG = bytes([pb.TrainRequest.DESCRIPTOR.fields_by_name["report"].number << 3 | 2])
# More bytes than a Report has for each device, and than all else in it.
_DEVICE_BYTES = 40


def encode_report(round: int, metrics: Sequence[Mapping[str, float]]) -> bytes:
    """The serialised Report with the metrics of x_t for each slot."""
    report = pb.Report(round=round)
    for slot, of_device in enumerate(metrics):
        part = report.parts.add(slot=slot, accuracy=of_device.get("accuracy"))
        if math.isfinite(of_device["loss"]):
            part.loss = of_device["loss"]
    return pb.TrainRequest(report=report).SerializeToString()


def is_report(data: bytes) -> bool:
    """Whether a TrainRequest begins with a Report."""
    return data[:1] == _TAG


def parse_report(data: bytes, stream: Sequence[int], every: int) -> list[ClaimedMetrics]:
    """Check a Report and return what it claims.

    Args:
        data: The serialised TrainRequest.
        stream: The ids of the stream's devices by slot.
        every: Rounds between two models that are evaluated.

    Raises:
        MessageError: It is malformed, or a number is out of range.
    """
    request = parse_request(data, _DEVICE_BYTES * (len(stream) + 1))
    if request.WhichOneof("event") != "report":
        raise MessageError("a message that begins with a Report: must be one")
    report = request.report
    if report.round % every:
        raise MessageError(f"a Report on round {report.round}: must be a multiple of {every}")
    slots = [part.slot for part in report.parts]
    if not slots or len({*slots}) < len(slots) or max(slots) >= len(stream):
        reason = f"a Report with {len(slots)} parts: must have one or more, each for another of "
        raise MessageError(f"{reason}{len(stream)} slots")
    return [_claimed(report.round, stream[part.slot], part) for part in report.parts]


def _claimed(round: int, device: int, part: pb.DeviceReport) -> ClaimedMetrics:
    loss = part.loss if part.HasField("loss") else None
    accuracy = part.accuracy if part.HasField("accuracy") else None
    if loss is not None and not math.isfinite(loss):
        raise MessageError(f"a loss of {loss}: must be finite, or left out")
    if accuracy is not None and not 0 <= accuracy <= 1:
        raise MessageError(f"an accuracy of {accuracy}: must be from 0 to 1")
    return ClaimedMetrics(device, round, loss, accuracy)
