"""Encode and validate the unverified statements that a process sends before a reply.

Diagnostics has the facts from which the server derives warnings. Utilization has the share of its
time that the process spends computing.
"""

from collections.abc import Iterable
from statistics import median
from typing import NamedTuple

from comlad.errors import MessageError
from comlad.v1 import training_pb2 as pb
from comlad.wire.pieces import parse_event, starts_with_event

_MAX_BYTES = 32  # of either message
# A longer period is implausible, and could make a sum of periods overflow.
_MAX_ELAPSED_S = 1e9


class Diagnostics(NamedTuple):
    """The facts about a process from which the server derives warnings."""

    has_unsaved_state: bool = False  # a restart would lose the devices' state


def encode_diagnostics(diagnostics: Diagnostics) -> bytes:
    """Serialize a Diagnostics message; the result is empty if there is nothing to report."""
    if not any(diagnostics):
        return b""
    message = pb.Diagnostics(has_unsaved_state=diagnostics.has_unsaved_state)
    return pb.TrainRequest(diagnostics=message).SerializeToString()


def is_diagnostics(data: bytes) -> bool:
    """Return True if a serialized TrainRequest looks like a Diagnostics message."""
    return len(data) <= _MAX_BYTES and starts_with_event(data, "diagnostics")


def parse_diagnostics(data: bytes) -> Diagnostics:
    """Return the content of a serialized Diagnostics message, or raise MessageError."""
    message = parse_event(data, "diagnostics", _MAX_BYTES).diagnostics
    return Diagnostics(message.has_unsaved_state)


class Utilization(NamedTuple):
    """The time that a device has spent on updates and evaluations, within some elapsed time."""

    computing_s: float = 0.0
    elapsed_s: float = 0.0

    @property
    def share(self) -> float | None:
        """A number from 0 to 1; None if no time has elapsed."""
        return self.computing_s / self.elapsed_s if self.elapsed_s else None

    def plus(self, other: Utilization) -> Utilization:
        return Utilization(self.computing_s + other.computing_s, self.elapsed_s + other.elapsed_s)


def median_share(utilizations: Iterable[Utilization]) -> float | None:
    """The share of a typical device, which a minority cannot distort; None without reports."""
    shares = [each.share for each in utilizations if each.share is not None]
    return median(shares) if shares else None


def encode_utilization(utilization: Utilization) -> bytes:
    message = pb.Utilization(computing_s=utilization.computing_s, elapsed_s=utilization.elapsed_s)
    return pb.TrainRequest(utilization=message).SerializeToString()


def is_utilization(data: bytes) -> bool:
    """Return True if a serialized TrainRequest looks like a Utilization message."""
    return len(data) <= _MAX_BYTES and starts_with_event(data, "utilization")


def parse_utilization(data: bytes) -> Utilization:
    """Return the content of a serialized Utilization message, or raise MessageError."""
    message = parse_event(data, "utilization", _MAX_BYTES).utilization
    if not 0 <= message.computing_s <= message.elapsed_s <= _MAX_ELAPSED_S:
        reason = f"Utilization requires 0 ≤ computing_s ≤ elapsed_s ≤ {_MAX_ELAPSED_S:g}"
        raise MessageError(reason, key="computing_s")
    return Utilization(round(message.computing_s, 3), round(message.elapsed_s, 3))
