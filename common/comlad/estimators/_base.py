"""Base classes of gradient estimators, and the checks of their compressors."""

from typing import ClassVar, Literal

from comlad.errors import ConfigError
from comlad.estimators._protocol import (
    CompressionBounds,
    Estimator,
    ServerContext,
    StateSize,
    StateVectors,
    Vector,
)

ESTIMATE = "estimate"  # g_i

# "cold" starts the state at zero, and "warm" at a first vector that is sent uncompressed.
Start = Literal["cold", "warm"]


def learns_from_messages(estimator: Estimator) -> bool:
    """Return True if a device's state depends on its compressed messages."""
    return type(estimator).commit is not Estimator.commit


def aggregates_messages(estimator: Estimator) -> bool:
    """Return True if the aggregator receives the decoded messages unchanged."""
    return type(estimator).reconstruct is Estimator.reconstruct


def sends_gradients(estimator: Estimator) -> bool:
    """Return True if devices send compressed gradients and keep no state."""
    methods = ("sends_uncompressed", "update", "residual", "commit")
    return not estimator.state_size.device and all(
        getattr(type(estimator), name) is getattr(Estimator, name) for name in methods
    )


class ReplicatedEstimator(Estimator):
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


def _sum(decoded: Vector, state: StateVectors) -> Vector:
    """g_i + c_i; device and server both call this, so that their copies agree."""
    return state.get(ESTIMATE, 0.0) + decoded


def require_unbiased(bounds: CompressionBounds, advice: str) -> None:
    """Raise ConfigError if the compressor is known to be biased."""
    if bounds.biased:
        raise compressor_conflict(f"{bounds.compressor} is biased, {advice}")


def require_compensated(bounds: CompressionBounds) -> None:
    """Raise ConfigError if a method without error feedback is given a biased compressor."""
    require_unbiased(
        bounds,
        'so it needs error feedback; set [estimator] kind = "ef21", or accept the bias with '
        "[estimator] biased = true",
    )


def require_delta(bounds: CompressionBounds, method: str) -> float:
    """δ of the compressor, or 0 if it declares no bounds; raises ConfigError if it has no δ."""
    advice = "use an unbiased compressor, such as random-sparsification"
    require_unbiased(bounds, f"and {method} would accumulate the bias; {advice}")
    if bounds.known and bounds.delta is None:
        message = f"{method} requires a variance bound δ, which {bounds.compressor} lacks; {advice}"
        raise compressor_conflict(message)
    return bounds.delta or 0.0


def require_fraction(bounds: CompressionBounds) -> float:
    """b/m, which determines the default `probability`; raises ConfigError if it is unknown."""
    if bounds.batch_fraction is None:
        message = (
            "set [estimator] probability: its default depends on the devices' sample counts, which "
            "the server does not know"
        )
        raise ConfigError(message, key="estimator.probability", code="missing")
    return bounds.batch_fraction


def require_contractive(bounds: CompressionBounds) -> None:
    """Raise ConfigError if the compressor's error can exceed the vector itself."""
    if bounds.known and bounds.alpha is None:
        delta = "" if bounds.delta is None else f" (δ = {bounds.delta:.4g})"
        raise compressor_conflict(
            f"error feedback requires a contractive compressor, but the error of "
            f"{bounds.compressor} can exceed the vector itself{delta}; use top-k, "
            "random-sparsification with scaled = false, or qsgd with more levels"
        )


def compressor_conflict(message: str) -> ConfigError:
    """The error for a compressor that an estimator cannot use."""
    return ConfigError(message, key="compressor.kind", code="conflict")
