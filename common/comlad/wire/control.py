"""Parse the messages of a Train stream; encode its control messages and the devices' Reports."""

import math
from collections.abc import Iterable, Mapping, Sequence
from itertools import chain
from typing import NamedTuple

from comlad.config.checks import is_sample_count
from comlad.errors import ConfigError, MessageError, Status
from comlad.rounds.arithmetic import Arithmetic
from comlad.rounds.evaluation import MetricReport
from comlad.rounds.script_reports import (
    MAX_METRICS,
    MAX_NAME_BYTES,
    VERSION_REQUIREMENT,
    check_metrics,
    is_version,
)
from comlad.rounds.stages.failure import Failure
from comlad.system.tls import PeerIdentity
from comlad.v1 import training_pb2 as pb
from comlad.wire.failures import encode_failure
from comlad.wire.pieces import MAX_MESSAGE_BYTES, parse, parse_event, parse_request, require_size
from comlad.wire.program_claim import ProgramClaim, set_program_claim

# See Join.protocol in training.proto.
PROTOCOL = 6
# The size limit of a Join or Ready message. It is enough for half a million device ids.
MAX_JOIN_BYTES = 2**21
PROCESS_KEY_BYTES = 16
WORKING = pb.TrainRequest(working=pb.Working()).SerializeToString()
_SHA256_BYTES = 32
# An upper bound on the bytes per device in a Report. A metric needs its name, a float64 value and
# their tags and lengths; a device also needs its slot and the tag and length of its part.
_REPORT_BYTES_PER_DEVICE = MAX_METRICS * (MAX_NAME_BYTES + 13) + 12


class ReadyClaims(NamedTuple):
    """The unverified contents of a Ready message; see training.proto."""

    samples: tuple[int, ...] = ()
    arithmetic: Arithmetic = Arithmetic()
    audited: bool = False
    model_id: int | None = None
    resume: pb.Resume | None = None
    script_version: str = ""
    wants_unused: bool = False
    has_local_tensors: bool = False
    data_digests: tuple[int, ...] = ()
    buffers_id: int | None = None


def parse_response(data: bytes | memoryview) -> pb.TrainResponse:
    """Parse the server's message; raises MessageError if it is malformed."""
    return parse(pb.TrainResponse, data)


def parse_join(
    request: pb.TrainRequest, device_count: int, identity: PeerIdentity | None = None
) -> tuple[int, ...]:
    """Return the device ids in a stream's Join, checked against the stream's certificate.

    A Join that lists no devices selects all devices of the certificate `identity`.

    Raises:
        MessageError: The message is not a valid Join, or a device is unknown or not permitted.
    """
    if request.WhichOneof("event") != "join":
        message = "the first message of a stream must be Join"
        raise MessageError(message, Status.NOT_FOUND, key="event", code="unexpected")
    check_protocol(device=request.join.protocol, server=PROTOCOL)
    require_size("Join.process_key", len(request.join.process_key), 0, PROCESS_KEY_BYTES)

    devices = tuple(request.join.device_ids)
    if identity is not None and not devices:
        highest_id = identity.ranges[-1][-1]
        if highest_id < device_count:
            return tuple(chain.from_iterable(identity.ranges))
        # The certificate may list too many ids to fit in memory. The highest id suffices to
        # trigger the error below.
        devices = (highest_id,)

    if not devices or len(set(devices)) != len(devices):
        raise MessageError("Join must list at least one device, each only once", key="device_ids")
    for device in devices:
        if identity is not None and device not in identity:
            message = f"device {device} cannot join with the certificate of {identity}"
            raise MessageError(message, Status.PERMISSION_DENIED, key="device_ids", code="mismatch")
    if max(devices) >= device_count:
        message = f"device {max(devices)} does not exist; the ids are 0 to {device_count - 1}"
        raise MessageError(message, Status.NOT_FOUND, key="device_ids", code="unknown-name")
    return devices


def check_protocol(*, device: int, server: int) -> None:
    """Raise MessageError unless both ends have the same protocol version."""
    if device != server:
        message = (
            f"the device uses protocol {device}, but the server uses {server}; "
            "update the program with the lower number"
        )
        raise MessageError(message, Status.FAILED_PRECONDITION, key="protocol", code="mismatch")


def parse_ready(
    data: bytes, devices: int, *, needs_samples: bool, is_script: bool = False
) -> ReadyClaims:
    """Validate and decode Ready, which is the second message of a stream.

    Args:
        data: The serialized TrainRequest.
        devices: The number of devices on the stream.
        needs_samples: True if each device must report its sample count.
        is_script: True for a training script, which must send its sample count with its replies
            instead.

    Raises:
        MessageError: The message is not a valid Ready.
    """
    request = parse_request(data, MAX_JOIN_BYTES)
    if request.WhichOneof("event") != "ready":
        message = "the message after Join must be Ready"
        raise MessageError(message, Status.FAILED_PRECONDITION, key="event", code="unexpected")

    ready = request.ready
    require_size("Ready.arithmetic_sha256", len(ready.arithmetic_sha256), 0, _SHA256_BYTES)
    if is_script and ready.samples:
        message = "Ready.samples must be empty for a training script; send the count in each reply"
        raise MessageError(message, key="Ready.samples", code="unexpected")
    if ready.script_version and not is_version(ready.script_version):
        key = "Ready.script_version"
        raise MessageError(f"{key} {VERSION_REQUIREMENT}", key=key)

    resume = None
    if ready.HasField("resume"):
        # Copy the field, because a reference would keep the whole message in memory.
        resume = pb.Resume(
            plan_id=ready.resume.plan_id,
            offset=ready.resume.offset,
            has_round=ready.resume.has_round,
        )

    return ReadyClaims(
        samples=_parse_samples(ready.samples, devices, is_required=needs_samples),
        arithmetic=Arithmetic(ready.arithmetic_sha256, ready.build),
        audited=ready.audited,
        model_id=ready.model_id if ready.HasField("model_id") else None,
        resume=resume,
        script_version=ready.script_version,
        wants_unused=ready.wants_unused,
        has_local_tensors=ready.has_local_tensors,
        data_digests=tuple(ready.data_digests),
        buffers_id=ready.buffers_id if ready.HasField("buffers_id") else None,
    )


def _parse_samples(counts: Sequence[int], slots: int, *, is_required: bool) -> tuple[int, ...]:
    key = "Ready.samples"
    if counts or is_required:
        require_size(key, len(counts), slots, unit="entries")
    for count in counts:
        if not is_sample_count(count):
            raise MessageError(f"{key} must be from 1 to 2^53, but contains {count}", key=key)
    return tuple(counts)


def encode_join(
    devices: Sequence[int],
    process_key: bytes = b"",
    *,
    wants_model: bool = False,
    last_run: pb.FinishedRun | None = None,
    claim: ProgramClaim | None = None,
) -> bytes:
    """Serialize the first message of a stream. Without `devices`, the certificate selects them."""
    join = pb.Join(
        device_ids=devices,
        protocol=PROTOCOL,
        process_key=process_key,
        wants_model=wants_model,
        last_run=last_run,
    )
    if claim is not None:
        set_program_claim(join, claim)
    return pb.TrainRequest(join=join).SerializeToString()


def encode_failure_report(devices: Sequence[int], process_key: bytes, failure: Failure) -> bytes:
    """Serialize the request of ReportFailure; the first two arguments are as in `encode_join`."""
    join = pb.Join(device_ids=devices, protocol=PROTOCOL, process_key=process_key)
    return pb.ReportFailureRequest(join=join, failure=encode_failure(failure)).SerializeToString()


def encode_ready(claims: ReadyClaims) -> bytes:
    """Serialize a Ready."""
    ready = pb.Ready(
        samples=claims.samples,
        arithmetic_sha256=claims.arithmetic.fingerprint,
        build=claims.arithmetic.build,
        audited=claims.audited,
        model_id=claims.model_id,
        resume=claims.resume,
        script_version=claims.script_version,
        wants_unused=claims.wants_unused,
        has_local_tensors=claims.has_local_tensors,
        data_digests=claims.data_digests,
        buffers_id=claims.buffers_id,
    )
    return pb.TrainRequest(ready=ready).SerializeToString()


def encode_checkpoints(rounds: Iterable[int]) -> bytes:
    """Serialize the announcement of the rounds from which the server can resume."""
    checkpoints = pb.Checkpoints(rounds=sorted(rounds))
    return pb.TrainResponse(checkpoints=checkpoints).SerializeToString()


def encode_finished(rounds: int, best_rounds: int | None = None) -> bytes:
    """Serialize the announcement that the run has ended after this many rounds."""
    finished = pb.Finished(rounds=rounds, best_rounds=best_rounds)
    return pb.TrainResponse(finished=finished).SerializeToString()


def encode_rejection(round: int, slot: int | None, status: Status, reason: str) -> bytes:
    """Serialize a Rejection; `slot` is None if it does not concern one particular device."""
    rejection = pb.Rejection(round=round, slot=slot, status=status, reason=reason)
    return pb.TrainResponse(rejection=rejection).SerializeToString()


def encode_report(round: int, metrics: Sequence[Mapping[str, float]]) -> bytes:
    """Serialize a Report with each device's metrics of the round's global model.

    `metrics` is in slot order. NaN and infinity are sent too, because they reveal a divergence.

    Raises:
        ValueError: The metrics do not pass `check_metrics`.
        ConfigError: The Report exceeds gRPC's message limit.
    """
    report = pb.Report(round=round)
    for slot, device_metrics in enumerate(metrics):
        check_metrics(device_metrics)
        if device_metrics:
            values = [float(value) for value in device_metrics.values()]
            report.parts.add(slot=slot, names=device_metrics.keys(), values=values)

    data = pb.TrainRequest(report=report).SerializeToString()
    if len(data) > MAX_MESSAGE_BYTES:
        problem = f"the metrics take {len(data):,} bytes, but the limit is {MAX_MESSAGE_BYTES:,}"
        raise ConfigError(f"{problem}; run fewer devices per process", key="--device")
    return data


def report_bound(devices: int) -> int:
    """The maximum size in bytes of a Report from a process with this many devices."""
    header_bytes = 16  # the Report's tag and length, and its round
    return _REPORT_BYTES_PER_DEVICE * devices + header_bytes


def parse_report(data: bytes, stream: Sequence[int]) -> tuple[int, dict[int, MetricReport]]:
    """Return a Report's round and the report of each device by id, or raise MessageError."""
    report = parse_event(data, "report", report_bound(len(stream))).report
    round = report.round
    parts = report.parts
    valid_slots = {part.slot for part in parts if part.slot < len(stream)}
    if len(valid_slots) < len(parts):
        message = f"the parts of a Report must have distinct slots below {len(stream)}"
        raise MessageError(message, key="parts")

    by_device = {stream[part.slot]: _parse_metrics(round, part) for part in parts}
    return round, by_device


def _parse_metrics(round: int, part: pb.DeviceReport) -> MetricReport:
    metrics = dict(zip(part.names, part.values, strict=False))
    is_one_to_one = len(metrics) == len(part.names) == len(part.values)
    if not metrics or not is_one_to_one:
        message = "a DeviceReport must have one or more distinct names, and one value for each"
        raise MessageError(message, key="names")
    try:
        check_metrics(metrics)
    except ValueError as error:
        raise MessageError(str(error), key="names") from error

    finite = {name: value for name, value in metrics.items() if math.isfinite(value)}
    not_finite = tuple(name for name in metrics if name not in finite)
    return MetricReport(round, finite, not_finite)
