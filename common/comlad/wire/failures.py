"""Encode and validate the failures that devices report."""

from comlad.errors import MessageError
from comlad.rounds.stages.failure import Failure, FailureReason
from comlad.system.printable import printable
from comlad.v1 import training_pb2 as pb
from comlad.wire.pieces import parse_event

# Enough for a text of 200 characters, which take up to 4 bytes each.
_MAX_DECLINED_BYTES = 2**10

# A device cannot claim any other reason, such as one that only the server can observe.
_WIRE_REASONS = {
    FailureReason.EXCEPTION: pb.FAILURE_REASON_EXCEPTION,
    FailureReason.SIGNAL: pb.FAILURE_REASON_SIGNAL,
    FailureReason.EXITED: pb.FAILURE_REASON_EXITED,
    FailureReason.NON_FINITE: pb.FAILURE_REASON_NON_FINITE,
    FailureReason.SKIPPED: pb.FAILURE_REASON_SKIPPED,
}
_REASONS = {number: reason for reason, number in _WIRE_REASONS.items()}


def encode_failure(failure: Failure) -> pb.Failure:
    """The message for a failure of a script. Its text is shortened to 200 characters."""
    return pb.Failure(reason=_WIRE_REASONS[failure.reason], text=printable(failure.text))


def parse_failure(message: pb.Failure, *, ends_script: bool) -> Failure:
    """Return a failure with a sanitized text.

    Raises:
        MessageError: The reason is unknown, or does not agree with `ends_script`.
    """
    reason = _REASONS.get(message.reason)
    if reason is None or reason.ends_script != ends_script:
        problem = f"the failure reason {message.reason} is not allowed in this message"
        raise MessageError(problem, key="reason")
    return Failure(reason, printable(message.text))


def encode_declined(failure: Failure) -> bytes:
    """Serialize the announcement that a script has no update for its round."""
    declined = pb.Declined(failure=encode_failure(failure))
    return pb.TrainRequest(declined=declined).SerializeToString()


def parse_declined(data: bytes) -> Failure:
    """Return the reason in a serialized Declined message, or raise MessageError."""
    declined = parse_event(data, "declined", _MAX_DECLINED_BYTES).declined
    if not declined.HasField("failure"):
        return Failure(FailureReason.SKIPPED)
    return parse_failure(declined.failure, ends_script=False)


def encode_unused(round: int, reason: str) -> bytes:
    """Serialize the notice that the server did not use a process's update of a round."""
    return pb.TrainResponse(unused=pb.Unused(round=round, reason=reason)).SerializeToString()
