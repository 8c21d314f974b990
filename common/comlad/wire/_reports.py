"""Encode and validate Reports, which hold the devices' own metrics, and the final model."""

import json
import math
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from comlad.errors import MessageError
from comlad.estimators import Vector
from comlad.problems import Arrays, Objective
from comlad.runs import SiteReport
from comlad.v1 import training_pb2 as pb
from comlad.wire._arrays import DatasetDigest, EncodedDataset, encode_dataset
from comlad.wire._control import parse_request
from comlad.wire._pieces import starts_with_field

_MAX_METRICS, _MAX_NAME_BYTES = 32, 64
# An upper bound on the bytes per device in a Report, and on its remaining bytes.
_DEVICE_BYTES = _MAX_METRICS * (_MAX_NAME_BYTES + 13) + 12


def check_metrics(metrics: Mapping[str, float]) -> None:
    """Raise ValueError unless the number and the names of these metrics fit in a Report."""
    if len(metrics) > _MAX_METRICS:
        raise ValueError(f"a device may report {_MAX_METRICS} metrics, but has {len(metrics)}")
    for name in metrics:
        is_text = isinstance(name, str) and name.isprintable()
        if not (is_text and 1 <= len(name.encode()) <= _MAX_NAME_BYTES):
            rule = f"must be printable text of 1 to {_MAX_NAME_BYTES} bytes"
            raise ValueError(f"the name of a metric {rule}, but one is {name!r:.80}")


def encode_report(round: int, metrics: Sequence[Mapping[str, float]]) -> bytes:
    """The Report with the finite metrics of x_t for each slot; may raise as `check_metrics`."""
    report = pb.Report(round=round)
    for slot, of_device in enumerate(metrics):
        check_metrics(of_device)
        kept = {name: float(x) for name, x in of_device.items() if math.isfinite(x)}
        if kept:
            report.parts.add(slot=slot, names=kept.keys(), values=kept.values())
    return pb.TrainRequest(report=report).SerializeToString()


def is_report(data: bytes) -> bool:
    """Return True if a serialized TrainRequest starts with a Report."""
    return starts_with_field(data, pb.TrainRequest.REPORT_FIELD_NUMBER)


def parse_report(data: bytes, stream: Sequence[int]) -> tuple[int, dict[int, SiteReport]]:
    """Return a Report's round and the report of each device by id, or raise MessageError."""
    request = parse_request(data, _DEVICE_BYTES * len(stream) + 16)
    if request.WhichOneof("event") != "report":
        raise MessageError("a Report must be the only event in its message", key="event")
    round, parts = request.report.round, request.report.parts
    if len({part.slot for part in parts if part.slot < len(stream)}) < len(parts):
        message = f"the parts of a Report must have distinct slots below {len(stream)}"
        raise MessageError(message, key="parts")
    return round, {stream[part.slot]: SiteReport(round, _metrics(part)) for part in parts}


def _metrics(part: pb.DeviceReport) -> dict[str, float]:
    metrics = dict(zip(part.names, part.values, strict=False))
    if not 0 < len(metrics) == len(part.names) == len(part.values):
        message = "a DeviceReport must have one or more distinct names, and one value for each"
        raise MessageError(message, key="names")
    try:
        check_metrics(metrics)
    except ValueError as error:
        raise MessageError(str(error), key="names") from error
    for name, value in metrics.items():
        if not math.isfinite(value):
            message = f"the reported metric {name!r} is {value}; omit it"
            raise MessageError(message, key="values", code="not-finite")
    return metrics


def encode_final_model(
    rounds: int, model: Vector, buffers: Vector, description: Mapping[str, Any] | None
) -> tuple[bytes, DatasetDigest, EncodedDataset]:
    """The serialized FinalModel message, and the dataset that it describes with its digest."""
    text = np.frombuffer(json.dumps(description).encode(), np.uint8)
    dataset = encode_dataset({"model": model, "buffers": buffers, "description": text})
    digest = dataset.digest()
    final = pb.FinalModel(rounds=rounds, size=digest.size, sha256=digest.sha256)
    return pb.TrainResponse(final_model=final).SerializeToString(), digest, dataset


def decode_final_model(
    arrays: Arrays, objective: Objective
) -> tuple[Vector, Vector, dict[str, Any] | None]:
    """The final model, its buffers and its model.json; raises MessageError if malformed."""
    sizes = {"model": objective.dimension, "buffers": len(objective.initial_buffers())}
    for name, size in sizes.items():
        if name not in arrays or arrays[name].dtype.kind != "f" or arrays[name].shape != (size,):
            message = f"the final model's array {name!r} must have {size} floats"
            raise MessageError(message, key="arrays", code="wrong-size")
    try:
        description = dict(json.loads(arrays["description"].tobytes()) or {})
    except (KeyError, TypeError, ValueError, RecursionError) as error:
        raise MessageError(f"the final model.json is malformed ({error})", key="arrays") from error
    return arrays["model"], arrays["buffers"], description
