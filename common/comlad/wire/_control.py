"""Parse the messages of a Train stream, and encode the short ones."""

from collections.abc import Iterable, Sequence
from typing import NamedTuple

import numpy as np
from google.protobuf.message import DecodeError

from comlad.config import Identity
from comlad.datasets import Scales
from comlad.engine import Arithmetic
from comlad.errors import ConfigError, MessageError, Status
from comlad.v1 import training_pb2 as pb

# See Join.protocol in training.proto.
PROTOCOL = 1
# Half a million device ids.
MAX_JOIN_BYTES = 2**21
# Larger numbers are not exact in float64, nor in most JSON parsers.
_MAX_SAMPLES = 2**53
# Sums of the squares of such numbers are finite.
_MAX_SCALE = 1e100


class ReadyClaims(NamedTuple):
    """The claims of a Ready; numbers of samples are by slot, and empty if none are claimed.

    Args:
        samples: On which the devices train.
        held_out: Which they hold out of their own, to report on.
        scales: Of the open columns; None for a device that states none.
        arithmetic: That of their process.
        audited: Whether they compute their replies so that audits can repeat them.
        model_id: That of their copy of the model, or 0; None if they take no updates of it.
        adds_noise: Whether they clip and add noise, as [privacy] asks.
    """

    samples: tuple[int, ...] = ()
    held_out: tuple[int, ...] = ()
    scales: tuple[Scales | None, ...] = ()
    arithmetic: Arithmetic = Arithmetic()
    audited: bool = False
    model_id: int | None = None
    adds_noise: bool = False


def parse_request(data: bytes | memoryview, max_bytes: int) -> pb.TrainRequest:
    """Parse a message of a device process; raises MessageError if it is too large or malformed."""
    if len(data) > max_bytes:
        raise MessageError(
            f"a message of {len(data)} bytes: must be at most {max_bytes}",
            Status.RESOURCE_EXHAUSTED,
        )
    try:
        return pb.TrainRequest.FromString(data)  # type: ignore[arg-type]  # a view, too
    except DecodeError as error:
        raise MessageError("bytes that are not a TrainRequest") from error


def parse_response(data: bytes | memoryview) -> pb.TrainResponse:
    """Parse a message of the server; raises MessageError if it is malformed."""
    try:
        return pb.TrainResponse.FromString(data)  # type: ignore[arg-type]  # a view, too
    except DecodeError as error:
        raise MessageError("bytes that are not a TrainResponse") from error


def parse_join(
    request: pb.TrainRequest, device_count: int, identity: Identity | None = None
) -> tuple[int, ...]:
    """Check the first message of a stream and return the ids of its devices.

    Args:
        request: The message.
        device_count: N.
        identity: The identity in the certificate of the device process, if it has one.

    Raises:
        MessageError: It is not a Join of this version of the protocol, or a device does not exist
            or is not in the certificate.
    """
    if request.WhichOneof("event") != "join":
        raise MessageError("the first message of a stream: must be Join", Status.NOT_FOUND)
    check_protocol(device=request.join.protocol, server=PROTOCOL)
    devices = tuple(request.join.device_ids)
    if identity is not None and not devices:
        last = identity.ranges[-1][-1]
        if last < device_count:  # else the ranges could have more ids than fit into memory
            return tuple(device for ids in identity.ranges for device in ids)
        devices = (last,)
    if not devices or len(set(devices)) != len(devices):
        raise MessageError(f"join of {len(devices)} devices: must be one or more, each once")
    for device in devices:
        if identity is not None and device not in identity:
            raise MessageError(
                f"join of device {device} with the certificate of {identity}: "
                "must be of a device that the certificate names",
                Status.PERMISSION_DENIED,
            )
    if max(devices) >= device_count:
        raise MessageError(
            f"join of device {max(devices)}: must be one of 0 to {device_count - 1}",
            Status.NOT_FOUND,
        )
    return devices


def check_protocol(*, device: int, server: int) -> None:
    """Raise MessageError unless both ends have the same version of the protocol."""
    if device != server:
        raise MessageError(
            f"the device has version {device} of the protocol and the server {server}: must be "
            f"the same; update the {'device' if device < server else 'server'}",
            Status.FAILED_PRECONDITION,
        )


def parse_ready(data: bytes, devices: int, *, needs_samples: bool, columns: int = 0) -> ReadyClaims:
    """Check the second message of a stream and return its claims.

    Args:
        data: The message.
        devices: The number of devices on the stream.
        needs_samples: Whether it must say how many the devices train on.
        columns: The number of columns whose scales it may state.

    Raises:
        MessageError: It is not Ready, or a number is missing or out of range.
    """
    request = parse_request(data, MAX_JOIN_BYTES)
    if request.WhichOneof("event") != "ready":
        raise MessageError("the message after Join: must be Ready", Status.FAILED_PRECONDITION)
    ready = request.ready
    if (size := len(ready.arithmetic_sha256)) not in (0, 32):
        raise MessageError(f"{size} bytes as Ready.arithmetic_sha256: must be 32, or none")
    arithmetic = Arithmetic(ready.arithmetic_sha256, ready.build)
    counts = ReadyClaims(tuple(ready.samples), tuple(ready.held_out), (), arithmetic, ready.audited)
    counts = counts._replace(adds_noise=ready.adds_noise)
    if ready.HasField("model_id"):
        counts = counts._replace(model_id=ready.model_id)
    needs_samples = needs_samples or bool(counts.held_out)
    for name, of_slots, is_needed in (
        ("samples", counts.samples, needs_samples),
        ("held_out", counts.held_out, False),
    ):
        if len(of_slots) != devices and (of_slots or is_needed):
            reason = f"{len(of_slots)} numbers as Ready.{name}: must be {devices}, one for each"
            raise MessageError(f"{reason} device")
        for slot, count in enumerate(of_slots):
            if not 1 <= count <= _MAX_SAMPLES:
                raise MessageError(f"Ready.{name} = {count} in slot {slot}: must be 1 to 2^53")
    if len(scales := request.ready.scales) not in (0, devices):
        raise MessageError(f"{len(scales)} entries as Ready.scales: must be {devices}, or none")
    return counts._replace(scales=tuple(_parse_scales(each, columns) for each in scales))


def _parse_scales(data: bytes, columns: int) -> Scales | None:
    if not data:
        return None
    if len(data) != 16 * columns:
        raise MessageError(f"{len(data)} bytes in Ready.scales: must be {16 * columns}, or none")
    numbers = np.frombuffer(data, "<f8").reshape(2, columns)
    if not (np.abs(numbers) <= _MAX_SCALE).all() or numbers[1].min() < 0:
        raise MessageError(f"Ready.scales: must be up to {_MAX_SCALE:g}, and no deviation below 0")
    return Scales(*numbers)


def encode_join(devices: Sequence[int]) -> bytes:
    return pb.TrainRequest(join=pb.Join(device_ids=devices, protocol=PROTOCOL)).SerializeToString()


def encode_ready(  # noqa: PLR0917  # the fields of `ReadyClaims`
    samples: Iterable[int] = (),
    held_out: Iterable[int] = (),
    scales: Iterable[Scales | None] = (),
    arithmetic: Arithmetic | None = None,
    audited: bool = False,
    model_id: int | None = None,
    adds_noise: bool = False,
) -> bytes:
    ready = pb.Ready(samples=samples, held_out=held_out, model_id=model_id, audited=audited)
    ready.adds_noise = adds_noise
    if arithmetic is not None:
        ready.arithmetic_sha256, ready.build = arithmetic.fingerprint, arithmetic.build
    ready.scales.extend(np.array(each or (), "<f8").tobytes() for each in scales)
    if ready.scales and ready.ByteSize() > MAX_JOIN_BYTES - 8:
        raise ConfigError(
            f"the scales of these devices have {ready.ByteSize():,} bytes: must be below "
            f'{MAX_JOIN_BYTES:,}; have fewer devices in a process, or standardize = "test"'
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
