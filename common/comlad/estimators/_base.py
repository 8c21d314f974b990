"""Base classes of gradient estimators, and the checks of their compressors."""

from typing import ClassVar, Literal, Self

from comlad.config import invalid, require
from comlad.errors import ConfigError
from comlad.estimators._protocol import (
    CompressionBounds,
    Estimator,
    LocalGradient,
    ServerContext,
    StateSize,
    StateVectors,
    Vector,
)

ESTIMATE = "estimate"  # g_i

# Whether the state starts with zeros, or with a first vector that is sent uncompressed.
Start = Literal["cold", "warm"]

KIND = "[compressor] kind"


class BaseEstimator:
    """An estimator without state, for any compressor, that sends the gradient itself."""

    __slots__ = ()

    state_size: ClassVar[StateSize] = StateSize()
    replicated: ClassVar[tuple[str, ...]] = ()
    uses_last_model: ClassVar[bool] = False
    uses_previous: ClassVar[bool] = False

    @property
    def full_round_probability(self) -> float:
        return 0.0

    def resolved(self, bounds: CompressionBounds) -> Self:
        return self

    def sends_uncompressed(self, full_round: bool, first: bool) -> bool:
        return False

    def update(self, local: LocalGradient, state: StateVectors) -> tuple[Vector, StateVectors]:
        return local.gradient, state

    def residual(self, target: Vector, state: StateVectors) -> tuple[Vector, StateVectors]:
        return target, state

    def commit(self, residual: Vector, decoded: Vector, state: StateVectors) -> StateVectors:
        return state

    def reconstruct(
        self, decoded: Vector, state: StateVectors, context: ServerContext
    ) -> tuple[Vector, StateVectors]:
        return decoded, state

    def recover(self, server_state: StateVectors, model: Vector) -> StateVectors:
        return {}


def learns_from_messages(estimator: Estimator) -> bool:
    """Whether a device's state depends on what the server decodes from its messages."""
    return type(estimator).commit is not BaseEstimator.commit


def aggregates_messages(estimator: Estimator) -> bool:
    """Check that the rule is given the decoded messages as they are."""
    return type(estimator).reconstruct is BaseEstimator.reconstruct


def sends_gradients(estimator: Estimator) -> bool:
    """Whether devices send compressed gradients and keep no state."""
    methods = ("sends_uncompressed", "update", "residual", "commit")
    return not estimator.state_size.device and all(
        getattr(type(estimator), name) is getattr(BaseEstimator, name) for name in methods
    )


class ReplicatedEstimator(BaseEstimator):
    """Device and server both keep an estimate g_i, and both add each decoded message to it."""

    __slots__ = ()

    state_size: ClassVar[StateSize] = StateSize(server=1, device=1)
    replicated: ClassVar[tuple[str, ...]] = (ESTIMATE,)

    def commit(self, residual: Vector, decoded: Vector, state: StateVectors) -> StateVectors:
        return {**state, ESTIMATE: _sum(decoded, state)}

    def reconstruct(
        self, decoded: Vector, state: StateVectors, context: ServerContext
    ) -> tuple[Vector, StateVectors]:
        estimate = _sum(decoded, state)
        return estimate, {ESTIMATE: estimate}

    def recover(self, server_state: StateVectors, model: Vector) -> StateVectors:
        return {ESTIMATE: server_state[ESTIMATE]}


class ErrorFeedbackEstimator(ReplicatedEstimator):
    """EF21's error feedback (Richtárik, Sokolov and Fatkhullin, NeurIPS 2021, arXiv 2106.05203).

    c_i = C(target − g_i), and g_i ← g_i + c_i at device and server. The methods differ in
    their target.
    """

    __slots__ = ()

    start: Start

    def resolved(self, bounds: CompressionBounds) -> Self:
        require_contractive(bounds)
        return self

    def sends_uncompressed(self, full_round: bool, first: bool) -> bool:
        return first and self.start == "warm"

    def residual(self, target: Vector, state: StateVectors) -> tuple[Vector, StateVectors]:
        return target - state.get(ESTIMATE, 0.0), state


class ErrorFeedbackMomentum(ErrorFeedbackEstimator):
    """Error feedback whose target is a momentum of gradients; η is the weight of the new one."""

    __slots__ = ()

    momentum: float

    def __post_init__(self) -> None:
        right = "must be above 0 and at most 1: it is the weight of the new gradient"
        require(0 < self.momentum <= 1, "momentum", self.momentum, right)

    def _average(self, new: Vector, state: StateVectors, name: str) -> Vector:
        """The momentum of that name after adding a new vector."""
        if self.start == "warm" and name not in state:
            return new
        return (1 - self.momentum) * state.get(name, 0.0) + self.momentum * new


def _sum(decoded: Vector, state: StateVectors) -> Vector:
    """g_i + c_i; device and server both call this, so that their bits agree."""
    return state.get(ESTIMATE, 0.0) + decoded


def check_fraction(key: str, value: float | None) -> None:
    """Raise ConfigError unless a parameter is None or in (0, 1]."""
    require(value is None or 0 < value <= 1, key, value, "must be above 0 and at most 1")


def require_unbiased(bounds: CompressionBounds, why: str) -> None:
    """Raise ConfigError if the compressor is known to be biased."""
    if bounds.biased:
        raise invalid(KIND, bounds.compressor, f"must be unbiased: {why}")


def require_compensated(bounds: CompressionBounds, method: str) -> None:
    """Raise ConfigError if the compressor is biased, for a method without error feedback."""
    require_unbiased(
        bounds,
        f"{method} never sends what it leaves out; use an estimator with error feedback, "
        "such as ef21-sgdm or byz-dm21, or set [estimator] biased = true",
    )


def require_delta(bounds: CompressionBounds, method: str) -> float:
    """δ of the compressor, or 0 if it states no bounds.

    Raises:
        ConfigError: The compressor is biased, or has no δ.
    """
    require_unbiased(bounds, f"{method} adds up messages, and their bias with them")
    if bounds.known and bounds.delta is None:
        right = f"must have an error of at most δ times the vector: {method} adds up errors"
        raise invalid(KIND, bounds.compressor, right)
    return bounds.delta or 0.0


def require_fraction(bounds: CompressionBounds) -> float:
    """b/m, of which the default of `probability` is made; raises ConfigError if it is unknown."""
    if bounds.batch_fraction is None:
        raise ConfigError(
            "[estimator] probability is missing: has a default only if the server knows how many "
            "samples the devices have"
        )
    return bounds.batch_fraction


def require_contractive(bounds: CompressionBounds) -> None:
    """Raise ConfigError if the compressor's error can exceed the vector itself."""
    if bounds.known and bounds.alpha is None:
        delta = "" if bounds.delta is None else f" (it has δ = {bounds.delta:.4g})"
        right = (
            f"must be contractive{delta}: error feedback needs errors smaller than the vector; "
            "use random-sparsification with scaled = false, or qsgd with more levels"
        )
        raise invalid(KIND, bounds.compressor, right)
