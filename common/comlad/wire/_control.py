"""Parse the messages of a Train stream, and encode its control messages."""

from collections.abc import Iterable, Sequence
from typing import NamedTuple

import numpy as np

from comlad.config import PeerIdentity
from comlad.datasets import Scales
from comlad.engine import Arithmetic
from comlad.errors import ConfigError, ErrorCode, MessageError, Status
from comlad.v1 import training_pb2 as pb
from comlad.wire._pieces import parse, require_size, too_large

# See Join.protocol in training.proto.
PROTOCOL = 3
# Enough for half a million device ids.
MAX_JOIN_BYTES = 2**21
PROCESS_KEY_BYTES = 16
# The serialized messages that have no fields.
WORKING = pb.TrainRequest(working=pb.Working()).SerializeToString()
DECLINED = pb.TrainRequest(declined=pb.Declined()).SerializeToString()
# Larger integers are not exact in float64 or in most JSON parsers.
_MAX_SAMPLES = 2**53
# Up to this magnitude, sums of squares stay finite.
_MAX_SCALE = 1e100


class Resume(NamedTuple):
    """The progress of an interrupted round; see Resume in training.proto."""

    plan_id: int
    offset: int = 0
    has_round: bool = False

    @classmethod
    def of(cls, message: pb.Ready | pb.Welcome) -> "Resume | None":
        """The field `resume` of a message, if it is set."""
        if not message.HasField("resume"):
            return None
        return cls(message.resume.plan_id, message.resume.offset, message.resume.has_round)

    def to_message(self) -> pb.Resume:
        return pb.Resume(**self._asdict())


class ReadyClaims(NamedTuple):
    """The unverified contents of a Ready message; see training.proto.

    An entry of `scales` is None for a device that shares no statistics.
    """

    samples: tuple[int, ...] = ()
    held_out: tuple[int, ...] = ()
    scales: tuple[Scales | None, ...] = ()
    arithmetic: Arithmetic = Arithmetic()
    audited: bool = False
    model_id: int | None = None
    adds_noise: bool = False
    resume: Resume | None = None


def parse_request(data: bytes | memoryview, max_bytes: int) -> pb.TrainRequest:
    """Parse a device's message; raises MessageError if it is too large or malformed."""
    if len(data) > max_bytes:
        raise too_large(len(data), max_bytes)
    return parse(pb.TrainRequest, data)


def parse_response(data: bytes | memoryview) -> pb.TrainResponse:
    """Parse the server's message; raises MessageError if it is malformed."""
    return parse(pb.TrainResponse, data)


def parse_join(
    request: pb.TrainRequest, device_count: int, identity: PeerIdentity | None = None
) -> tuple[int, ...]:
    """Return the device ids in a stream's first message; `identity` is from its certificate.

    Raises:
        MessageError: The message is not a Join of this protocol version, or a device does not
            exist or is not covered by the certificate.
    """
    if request.WhichOneof("event") != "join":
        message = "the first message of a stream must be Join"
        raise MessageError(message, Status.NOT_FOUND, key="event", code="unexpected")
    check_protocol(device=request.join.protocol, server=PROTOCOL)
    require_size("Join.process_key", len(request.join.process_key), 0, PROCESS_KEY_BYTES)
    devices = tuple(request.join.device_ids)
    if identity is not None and not devices:
        last = identity.ranges[-1][-1]
        if last < device_count:  # otherwise the list of ids might not fit in memory
            return tuple(device for ids in identity.ranges for device in ids)
        devices = (last,)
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
        message = f"the device uses protocol {device}, but the server uses {server}"
        message += f"; update the {'device' if device < server else 'server'}"
        raise MessageError(message, Status.FAILED_PRECONDITION, key="protocol", code="mismatch")


def parse_ready(data: bytes, devices: int, *, needs_samples: bool, columns: int = 0) -> ReadyClaims:
    """Check the second message of a stream with this many devices, or raise MessageError.

    `columns` is the number of columns for which devices may share standardization statistics.
    """
    request = parse_request(data, MAX_JOIN_BYTES)
    if request.WhichOneof("event") != "ready":
        message = "the message after Join must be Ready"
        raise MessageError(message, Status.FAILED_PRECONDITION, key="event", code="unexpected")
    ready = request.ready
    require_size("Ready.arithmetic_sha256", len(ready.arithmetic_sha256), 0, 32)
    require_size("Ready.scales", len(ready.scales), 0, devices, unit="entries")
    return ReadyClaims(
        _parse_counts("samples", ready.samples, devices, needs_samples or bool(ready.held_out)),
        _parse_counts("held_out", ready.held_out, devices, is_required=False),
        tuple(_parse_scales(each, columns) for each in ready.scales),
        Arithmetic(ready.arithmetic_sha256, ready.build),
        ready.audited,
        ready.model_id if ready.HasField("model_id") else None,
        ready.adds_noise,
        Resume.of(ready),
    )


def _parse_counts(
    name: str, counts: Sequence[int], slots: int, is_required: bool
) -> tuple[int, ...]:
    key = f"Ready.{name}"
    if counts or is_required:
        require_size(key, len(counts), slots, unit="entries")
    for count in counts:
        if not 1 <= count <= _MAX_SAMPLES:
            raise MessageError(f"{key} must be from 1 to 2^53, but contains {count}", key=key)
    return tuple(counts)


def _parse_scales(data: bytes, columns: int) -> Scales | None:
    if not data:
        return None
    require_size("Ready.scales", len(data), 16 * columns, unit="bytes per device")
    numbers = np.frombuffer(data, "<f8").reshape(2, columns)
    if not (np.abs(numbers) <= _MAX_SCALE).all() or numbers[1].min() < 0:
        message = "Ready.scales has a negative standard deviation or a magnitude above 1e100"
        code: ErrorCode = "invalid-value" if np.isfinite(numbers).all() else "not-finite"
        raise MessageError(message, key="Ready.scales", code=code)
    return Scales(*numbers)


def encode_join(
    devices: Sequence[int], process_key: bytes = b"", *, wants_model: bool = False
) -> bytes:
    join = pb.Join(
        device_ids=devices, protocol=PROTOCOL, process_key=process_key, wants_model=wants_model
    )
    return pb.TrainRequest(join=join).SerializeToString()


def encode_ready(claims: ReadyClaims) -> bytes:
    ready = pb.Ready(
        samples=claims.samples,
        held_out=claims.held_out,
        scales=[np.array(each or (), "<f8").tobytes() for each in claims.scales],
        arithmetic_sha256=claims.arithmetic.fingerprint,
        build=claims.arithmetic.build,
        audited=claims.audited,
        model_id=claims.model_id,
        adds_noise=claims.adds_noise,
        resume=claims.resume.to_message() if claims.resume else None,
    )
    if ready.scales and ready.ByteSize() > MAX_JOIN_BYTES - 8:
        raise ConfigError(
            f"the standardization statistics take {ready.ByteSize():,} bytes, but the limit is "
            f'{MAX_JOIN_BYTES:,}; run fewer devices per process, or set standardize = "test"',
            key="problem.standardize",
        )
    return pb.TrainRequest(ready=ready).SerializeToString()


def encode_checkpoints(rounds: Iterable[int]) -> bytes:
    checkpoints = pb.Checkpoints(rounds=sorted(rounds))
    return pb.TrainResponse(checkpoints=checkpoints).SerializeToString()


def encode_finished(rounds: int) -> bytes:
    return pb.TrainResponse(finished=pb.Finished(rounds=rounds)).SerializeToString()


def encode_rejection(round: int, slot: int | None, status: Status, reason: str) -> bytes:
    rejection = pb.Rejection(round=round, slot=slot, status=status, reason=reason)
    return pb.TrainResponse(rejection=rejection).SerializeToString()
