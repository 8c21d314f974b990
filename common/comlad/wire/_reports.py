"""Encode and validate Reports: metrics that devices measured on their held-out local samples."""

import math
from collections.abc import Mapping, Sequence

from comlad.errors import MessageError
from comlad.runs import ClaimedMetrics
from comlad.v1 import training_pb2 as pb
from comlad.wire._control import parse_request
from comlad.wire._pieces import starts_with_field

# An upper bound on the bytes per device in a Report, and on its remaining bytes.
_DEVICE_BYTES = 40


def encode_report(round: int, metrics: Sequence[Mapping[str, float]]) -> bytes:
    """The serialized Report with the metrics of x_t for each slot."""
    report = pb.Report(round=round)
    for slot, of_device in enumerate(metrics):
        part = report.parts.add(slot=slot, accuracy=of_device.get("accuracy"))
        if math.isfinite(of_device["loss"]):
            part.loss = of_device["loss"]
    return pb.TrainRequest(report=report).SerializeToString()


def is_report(data: bytes) -> bool:
    """Return True if a serialized TrainRequest starts with a Report."""
    return starts_with_field(data, pb.TrainRequest.REPORT_FIELD_NUMBER)


def parse_report(data: bytes, stream: Sequence[int], every: int) -> list[ClaimedMetrics]:
    """Validate a Report, and return its metrics. `every` is the evaluation interval in rounds.

    Raises:
        MessageError: The Report is malformed, or a number is out of range.
    """
    request = parse_request(data, _DEVICE_BYTES * (len(stream) + 1))
    if request.WhichOneof("event") != "report":
        raise MessageError("a Report must be the only event in its message", key="event")
    report = request.report
    if report.round % every:
        message = f"Report.round must be a multiple of {every}, but is {report.round}"
        raise MessageError(message, key="round")
    slots = [part.slot for part in report.parts]
    if not slots or len({*slots}) < len(slots) or max(slots) >= len(stream):
        message = f"a Report must have one or more parts, with distinct slots below {len(stream)}"
        raise MessageError(message, key="parts")
    return [_claimed(report.round, stream[part.slot], part) for part in report.parts]


def _claimed(round: int, device: int, part: pb.DeviceReport) -> ClaimedMetrics:
    loss = part.loss if part.HasField("loss") else None
    accuracy = part.accuracy if part.HasField("accuracy") else None
    if loss is not None and not math.isfinite(loss):
        raise MessageError(f"the reported loss is {loss}; omit it", key="loss", code="not-finite")
    if accuracy is not None and not 0 <= accuracy <= 1:
        raise MessageError(f"accuracy must be from 0 to 1, but is {accuracy}", key="accuracy")
    return ClaimedMetrics(device, round, loss, accuracy)
