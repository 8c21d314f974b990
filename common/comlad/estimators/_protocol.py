"""The interface of gradient estimators, and the values that they are given."""

import zlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple, Protocol, Self

from numpy.typing import NDArray

# Of the type of the problem's gradients: float64 or float32.
Vector = NDArray[Any]

# An estimator's state for one device, at the device or at the server: vectors by name.
StateVectors = Mapping[str, Vector]
# Its name in a device's state: the model of the device's last accepted reply.
LAST_MODEL = "model"


class StateSize(NamedTuple):
    """The most vectors in an estimator's state for one device.

    Args:
        server: At the server.
        device: At the device, `LAST_MODEL` included. A device process also keeps the
            states of earlier rounds (`StateHistory`).
    """

    server: int = 0
    device: int = 0


@dataclass(frozen=True, slots=True)
class CompressionBounds:
    """Error bounds of the compressor, and the size of the minibatch.

    Args:
        compressor: The compressor's kind, for error messages.
        known: Whether the compressor states error bounds. If not, none is required of it.
        biased: Whether the compressor is known to be biased.
        delta: δ of an unbiased compressor, E‖C(v) − v‖² ≤ δ‖v‖²; None: there is none.
        alpha: α of a contractive compressor, E‖C(v) − v‖² ≤ (1 − α)‖v‖²; None: it is not.
        batch_fraction: b/m, the fraction of its samples that a device uses in a round; None: the
            server does not know it.
        same_coordinates: Whether all devices send the same coordinates in a round.
    """

    compressor: str
    known: bool = True
    biased: bool = False
    delta: float | None = 0.0
    alpha: float | None = 1.0
    batch_fraction: float | None = 1.0
    same_coordinates: bool = True


@dataclass(slots=True, eq=False)  # not frozen, which is slow: each device has one in each round
class LocalGradient:
    """The coded gradients that a device computes in one round.

    Args:
        model: x_t as the device received it, shape (Q,).
        gradient: s, the coded gradient at x_t, shape (width,): of the round's minibatch, or
            of all samples in a full round.
        at_last_model: s', the coded gradient of the same samples at `LAST_MODEL`. None if
            the estimator does not use it, in a full round, or without such a model.
        full_round: Whether devices use all their samples in this round.
        optimizer_state: That after the local steps of a device with an optimizer; else None.
    """

    model: Vector
    gradient: Vector
    at_last_model: Vector | None = None
    full_round: bool = False
    optimizer_state: StateVectors | None = None


@dataclass(frozen=True, slots=True, eq=False)
class ServerContext:
    """What the server knows, besides its state for a device, when it reads a reply.

    Args:
        full_round: Whether devices use all their samples in this round.
        previous: g_{t−1}, the aggregate of the last step, shape (width,). None before the
            first step, or if nothing in the run uses it.
    """

    full_round: bool = False
    previous: Vector | None = None


class Estimator(Protocol):
    """A gradient estimator: a frozen dataclass whose fields are its parameters.

    State is passed in and returned; its arrays are never changed. Device and server both
    start with an empty state. One round of one device:

        target, state = estimator.update(local, state)        # device
        residual, state = estimator.residual(target, state)   # device, which compresses it
        state = estimator.commit(residual, decoded, state)    # device
        estimate, state = estimator.reconstruct(decoded, state, context)  # server

    An attack may replace the target or the compressed message. If the server rejects the
    reply, device and server keep the states that they had before the round.
    """

    @property
    def state_size(self) -> StateSize:
        """The most vectors that are kept for one device."""

    @property
    def replicated(self) -> tuple[str, ...]:
        """The names of the state vectors that are equal, bit for bit, at device and server."""

    @property
    def uses_last_model(self) -> bool:
        """Whether devices also compute their gradient at `LAST_MODEL`."""

    @property
    def full_round_probability(self) -> float:
        """The probability that devices use all their samples in a round; 0 for never."""

    @property
    def uses_previous(self) -> bool:
        """Whether `reconstruct` uses the previous aggregate.

        The state of a device that missed a step is then useless, and is dropped.
        """

    def resolved(self, bounds: CompressionBounds) -> Self:
        """The estimator with the default of every open parameter, derived from the bounds.

        Raises:
            ConfigError: The estimator does not work with this compressor.
        """

    def sends_uncompressed(self, full_round: bool, first: bool) -> bool:
        """Whether a device sends its vector uncompressed.

        Args:
            full_round: Whether devices use all their samples in this round.
            first: Whether the server has not yet accepted any reply of the device.
        """

    def update(self, local: LocalGradient, state: StateVectors) -> tuple[Vector, StateVectors]:
        """The vector that the server should obtain, shape (width,), and the device's state."""

    def residual(self, target: Vector, state: StateVectors) -> tuple[Vector, StateVectors]:
        """The vector to compress, shape (width,): what the server lacks of the target."""

    def commit(self, residual: Vector, decoded: Vector, state: StateVectors) -> StateVectors:
        """The device's state after sending.

        Args:
            residual: The vector that was compressed. If an attack chose the message: `decoded`.
            decoded: The vector that the server decodes from the message.
            state: From `residual`. If an attack chose the message: from `update`.
        """

    def reconstruct(
        self, decoded: Vector, state: StateVectors, context: ServerContext
    ) -> tuple[Vector, StateVectors]:
        """The server's estimate of the device's gradient, shape (width,), and its new state.

        `decoded` is overwritten afterwards: a state must have a copy of it.
        """

    def recover(self, server_state: StateVectors, model: Vector) -> StateVectors:
        """A new state for a device that lost its own, from the server's state for it.

        Args:
            server_state: The server's state for the device.
            model: x_t as the device received it.

        Raises:
            KeyError: A vector is missing from the server's state.
        """


def is_stateful(estimator: Estimator) -> bool:
    """Whether the estimator keeps state at the device or at the server."""
    return any(estimator.state_size)


def keeps_device_state(estimator: Estimator) -> bool:
    """Whether the estimator keeps state at the device."""
    return estimator.state_size.device > 0


def can_recover_fully(estimator: Estimator) -> bool:
    """Whether the server has a copy of every vector of a device's state.

    If not, a device that lost its state continues with another one, and the results change.
    """
    return estimator.state_size.device == len(estimator.replicated)


def fingerprint(state: StateVectors, names: Sequence[str]) -> int | None:
    """CRC-32 of the named vectors of a state; 0 without names, None if one is missing.

    A device compares it with the server's, to detect that their replicated states differ.
    """
    checksum = 0
    for name in names:
        if name not in state:
            return None
        vector = state[name]
        little_endian = vector.astype(vector.dtype.newbyteorder("<"), copy=False)
        checksum = zlib.crc32(little_endian.data, checksum)
    return checksum
