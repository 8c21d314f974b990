"""The base classes of gradient estimators, and their inputs."""

import zlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, ClassVar, Literal, NamedTuple, Self

from numpy.typing import NDArray

from comlad.errors import ConfigError

# Has the type of the problem's gradients, float64 or float32.
Vector = NDArray[Any]

# An estimator's state for one device, at the device or at the server: vectors by name.
StateVectors = Mapping[str, Vector]
# The name, in a device's state, of the model at which its last accepted reply was computed.
LAST_MODEL = "model"
# The name of g_i, the server's estimate of a device's gradient.
ESTIMATE = "estimate"
# "cold" starts the state at zero, and "warm" at a first vector that is sent uncompressed.
Start = Literal["cold", "warm"]


class StateSize(NamedTuple):
    """The maximum number of state vectors per device, on the server and on the device itself.

    `LAST_MODEL` counts as a vector.
    """

    server: int = 0
    device: int = 0


@dataclass(frozen=True, slots=True)
class CompressionBounds:
    """Error bounds of the compressor, and the size of the minibatch.

    Args:
        compressor: The compressor's kind, for error messages.
        known: True if the compressor declares error bounds. Otherwise none are required.
        biased: True if the compressor is known to be biased.
        delta: δ of an unbiased compressor, E‖C(v) − v‖² ≤ δ‖v‖²; None if there is none.
        alpha: α of a contractive compressor, E‖C(v) − v‖² ≤ (1 − α)‖v‖²; None otherwise.
        batch_fraction: b/m, the fraction of its samples that a device uses in a round; None if
            the server does not know it.
        same_coordinates: True if all devices send the same coordinates in a round.
    """

    compressor: str
    known: bool = True
    biased: bool = False
    delta: float | None = 0.0
    alpha: float | None = 1.0
    batch_fraction: float | None = 1.0
    same_coordinates: bool = True

    def require_unbiased(self, advice: str) -> None:
        """Raise ConfigError if the compressor is known to be biased."""
        if self.biased:
            raise compressor_conflict(f"{self.compressor} is biased, {advice}")

    def require_contractive(self) -> None:
        """Raise ConfigError if the compressor's error can exceed the vector itself."""
        if self.known and self.alpha is None:
            delta = "" if self.delta is None else f" (δ = {self.delta:.4g})"
            raise compressor_conflict(
                f"error feedback requires a contractive compressor, but the error of "
                f"{self.compressor} can exceed the vector itself{delta}; use top-k, "
                "random-sparsification with scaled = false, or qsgd with more levels"
            )

    def require_delta(self, method: str) -> float:
        """δ, or 0 if the compressor declares no bounds; raises ConfigError if it has no δ."""
        advice = "use an unbiased compressor, such as random-sparsification"
        self.require_unbiased(f"and {method} would accumulate the bias; {advice}")
        if self.known and self.delta is None:
            problem = f"{method} requires a variance bound δ, which {self.compressor} lacks"
            raise compressor_conflict(f"{problem}; {advice}")
        return 0.0 if self.delta is None else self.delta

    def require_fraction(self) -> float:
        """b/m, which determines the default `probability`; raises ConfigError if it is unknown."""
        if self.batch_fraction is None:
            reason = "depends on the devices' sample counts, which the server does not know"
            message = f"set [estimator] probability: its default {reason}"
            raise ConfigError(message, key="estimator.probability", code="missing")
        return self.batch_fraction


@dataclass(slots=True, eq=False)  # not frozen, for speed: one is made per device and round
class LocalGradient:
    """The coded gradients that a device computes in one round.

    Args:
        model: x_t as the device received it, shape (Q,).
        gradient: s, the result of the local update, shape (width,). It is the coded gradient at
            x_t unless devices take local steps.
        at_last_model: s', the coded gradient of the same samples at `LAST_MODEL`. None if
            the estimator does not use it, in a full round, or without such a model.
        full_round: True if devices use all their samples in this round.
        elapsed: In an asynchronous run, the number of rounds since the device's last accepted
            reply; otherwise 1. A momentum must decay once for each of these rounds.
        buffers: The device's buffers after training, shape (B,); None if they are unchanged. They
            bypass the estimator and the compressor.
    """

    model: Vector
    gradient: Vector
    at_last_model: Vector | None = None
    full_round: bool = False
    elapsed: int = 1
    buffers: Vector | None = None


@dataclass(frozen=True, slots=True, eq=False)
class ServerContext:
    """The inputs of `Estimator.reconstruct` that are the same for all devices in a round.

    Args:
        full_round: True if devices use all their samples in this round.
        previous: g_{t−1}, the aggregate of the last step, shape (width,). None before the
            first step, or if nothing in the run uses it.
    """

    full_round: bool = False
    previous: Vector | None = None


class Estimator:
    """The base class of gradient estimators: frozen dataclasses whose fields are their parameters.

    State is passed in and returned; its arrays are never changed. Device and server both
    start with an empty state. One round of one device:

        target, state = estimator.update(local, state)        # device
        residual, state = estimator.residual(target, state)   # device, which compresses it
        state = estimator.commit(residual, decoded, state)    # device
        estimate, state = estimator.reconstruct(decoded, state, context)  # server

    An attack may replace the target or the compressed message. If the server rejects the
    reply, device and server keep the states that they had before the round.

    By default, an estimator is stateless, sends the gradient itself and accepts any compressor.
    """

    __slots__ = ()

    state_size: ClassVar[StateSize] = StateSize()
    # The names of the state vectors that are bit-identical on the device and the server.
    replicated: ClassVar[tuple[str, ...]] = ()
    # Devices also compute their gradient at `LAST_MODEL`.
    uses_last_model: ClassVar[bool] = False
    # `reconstruct` uses the previous aggregate, so a device that misses a step drops its state.
    uses_previous: ClassVar[bool] = False

    @property
    def full_round_probability(self) -> float:
        """The probability that devices use all their samples in a round; 0 for never."""
        return 0.0

    def resolved(self, bounds: CompressionBounds) -> Self:
        """Derive unset parameters from the compressor's bounds, once before the run.

        Raises:
            ConfigError: The estimator cannot be combined with this compressor.
        """
        return self

    def sends_uncompressed(self, full_round: bool, first: bool) -> bool:
        """Return True if a device sends its vector uncompressed.

        Args:
            full_round: True if devices use all their samples in this round.
            first: True if the server has not yet accepted a reply from the device.
        """
        return False

    def start_model(self, model: Vector, state: StateVectors) -> Vector:
        """The model from which a device's local optimizer starts; a new array of shape (Q,)."""
        return model.copy()

    def update(self, local: LocalGradient, state: StateVectors) -> tuple[Vector, StateVectors]:
        """The vector that the server should obtain, shape (width,), and the device's state."""
        return local.gradient, state

    def residual(self, target: Vector, state: StateVectors) -> tuple[Vector, StateVectors]:
        """The vector to compress, shape (width,), and the device's state."""
        return target, state

    def commit(self, residual: Vector, decoded: Vector, state: StateVectors) -> StateVectors:
        """The device's state after sending.

        Args:
            residual: The vector that was compressed, or `decoded` if an attack chose the message.
            decoded: The vector that the server decodes from the message.
            state: The result of `residual`, or of `update` if an attack chose the message.
        """
        return state

    def reconstruct(
        self, decoded: Vector, state: StateVectors, context: ServerContext
    ) -> tuple[Vector, StateVectors]:
        """The server's estimate of the device's gradient, shape (width,), and its new state.

        `decoded` is overwritten afterwards, so a state must copy it.
        """
        return decoded, state

    def recover(self, server_state: StateVectors, model: Vector) -> StateVectors:
        """Rebuild a device's lost state from the server's state for it, and x_t as it was received.

        Raises:
            KeyError: A vector is missing from the server's state.
        """
        return {name: server_state[name] for name in self.replicated}


class ReplicatedEstimator(Estimator):
    """Device and server both keep an estimate g_i, and both add each decoded message to it."""

    __slots__ = ()

    state_size: ClassVar[StateSize] = StateSize(server=1, device=1)
    replicated: ClassVar[tuple[str, ...]] = (ESTIMATE,)
    # The vectors of a device's state that restart from the server's g_i if they are lost.
    _recovered: ClassVar[tuple[str, ...]] = (ESTIMATE,)

    def commit(self, residual: Vector, decoded: Vector, state: StateVectors) -> StateVectors:
        return {**state, ESTIMATE: state.get(ESTIMATE, 0.0) + decoded}

    def reconstruct(
        self, decoded: Vector, state: StateVectors, context: ServerContext
    ) -> tuple[Vector, StateVectors]:
        estimate = state.get(ESTIMATE, 0.0) + decoded
        return estimate, {ESTIMATE: estimate}

    def recover(self, server_state: StateVectors, model: Vector) -> StateVectors:
        state = dict.fromkeys(self._recovered, server_state[ESTIMATE])
        if self.uses_last_model:
            state[LAST_MODEL] = model
        return state


def learns_from_messages(estimator: Estimator) -> bool:
    """Return True if a device's state depends on its compressed messages."""
    return type(estimator).commit is not Estimator.commit


def aggregates_messages(estimator: Estimator) -> bool:
    """Return True if the aggregator receives the decoded messages unchanged."""
    return type(estimator).reconstruct is Estimator.reconstruct


def sends_gradients(estimator: Estimator) -> bool:
    """Return True if devices send compressed gradients and keep no state."""
    if estimator.state_size.device > 0:
        return False
    methods = ("sends_uncompressed", "update", "residual", "commit")
    return all(getattr(type(estimator), name) is getattr(Estimator, name) for name in methods)


def compressor_conflict(message: str) -> ConfigError:
    """The error for a compressor that an estimator cannot use."""
    return ConfigError(message, key="compressor.kind", code="conflict")


def fingerprint(state: StateVectors, names: Sequence[str]) -> int | None:
    """The CRC-32 of the named vectors of a state; 0 without names, None if one is missing.

    A device compares it with the server's to detect that their replicated states differ.
    """
    checksum = 0
    for name in names:
        if name not in state:
            return None
        vector = state[name]
        little_endian = vector.astype(vector.dtype.newbyteorder("<"), copy=False)
        checksum = zlib.crc32(little_endian.data, checksum)
    return checksum
