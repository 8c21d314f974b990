"""Apply an attack to the honest vectors of a training loop, outside of a run."""

import warnings
from collections.abc import Mapping
from dataclasses import dataclass, field
from numbers import Integral
from typing import Any, NoReturn, cast

import numpy as np
from numpy.random import Generator
from numpy.typing import ArrayLike, NDArray

from comlad.aggregation import Aggregation, to_array, to_type_of
from comlad.attacks._honest_vectors import HonestVectors
from comlad.attacks._protocol import (
    Attack,
    ChecksDevices,
    PoisonsData,
    ReportsNoEffect,
    StatefulAttack,
    View,
)
from comlad.config import error_context, load_parts, require
from comlad.errors import ConfigError
from comlad.estimators import StateVectors

_MANY_ROUNDS = 2**32


@dataclass(slots=True)
class AttackState:
    """The state of an attack between the steps of a training loop; `attack` updates it.

    Args:
        round: The number of steps so far.
        devices: The state of each Byzantine device, by its row.
    """

    round: int = 0
    devices: dict[int, StateVectors] = field(default_factory=dict)


def attack(
    honest_vectors: ArrayLike,
    kind: str | Mapping[str, object] | Attack,
    f: int,
    *,
    own: ArrayLike | None = None,
    rng: Generator | int | None = None,
    state: AttackState | None = None,
    **parameters: Any,
) -> Any:
    """Compute the vectors that f Byzantine devices send beside H honest ones; n = H + f.

        attack(gradients, "alie", f=4, z=1.5)
        attack(gradients, "opt-ipm", f=4, aggregator="krum")

    Parameters with which the attack has no effect give a UserWarning.

    Args:
        honest_vectors: Shape (H, Q): an array, a tensor, or a list of H of them.
        kind: The attack's kind, its table as in an experiment file, or the attack itself.
        f: The number of Byzantine devices.
        own: The vectors that they would send if they were honest, shape (f, Q), for attacks such
            as sign-flip; default: each the mean of the honest vectors.
        rng: A generator or a seed, for attacks that draw; default: new random numbers.
        state: The same object in every step, for replay and mimic; without it mimic chooses by
            the vectors of this step alone.
        parameters: Of the attack, as in its table.

    Returns:
        Shape (f, Q): for tensors a tensor of their type on their device, without a graph; else an
        array, float32 for float32 and otherwise float64.

    Raises:
        ConfigError: The attack needs more than vectors, such as data or a compressor, does not
            work for these n and f, or an argument is malformed.
    """
    honest = to_array("honest_vectors", honest_vectors)
    right = "must be (H, Q), with a row for each honest device"
    require(honest.ndim == 2 and honest.size > 0, "shape of honest_vectors", honest.shape, right)
    require(isinstance(f, Integral) and f >= 0, "f", f, "must be a whole number from 0 up")
    part, known = _read(kind, int(f), parameters), HonestVectors(lambda: honest)
    sent = np.empty((f, honest.shape[1]), honest.dtype)
    bases = np.broadcast_to(known.mean, sent.shape) if own is None else to_array("own", own)
    require(bases.shape == sent.shape, "shape of own", bases.shape, f"must be {sent.shape}")
    n, rng = len(honest) + f, np.random.default_rng(rng)
    with error_context(f"{type(part).__name__}:"):
        if f:
            _check(part, n, state is not None)
        state = state or AttackState()
        for row, base in enumerate(bases):
            earlier = state.devices.get(row, {})
            view = cast("View", _LoopView(base, known, state.round, n - f + row, n, rng, earlier))
            sent[row] = _vector(part(view), base.shape)
            if isinstance(part, StatefulAttack):
                state.devices[row] = part.next_state(view)
    state.round += 1
    return to_type_of(honest_vectors, sent)


@dataclass(frozen=True, slots=True, eq=False)
class _LoopView:
    """The part of a `View` that exists outside of a run."""

    honest: NDArray[Any]
    honest_vectors: HonestVectors
    round: int
    device: int
    device_count: int
    rng: Generator
    state: StateVectors
    participants: None = None

    def __getattr__(self, name: str) -> NoReturn:
        if name not in View.__annotations__ and name != "coded_gradient":
            raise AttributeError(name)
        raise ConfigError(f"uses view.{name}, which only a run has: must need vectors only")


def _read(kind: str | Mapping[str, object] | Attack, f: int, parameters: dict[str, Any]) -> Attack:
    # Not at the top: the package, which has the registry, imports this module.
    from comlad.attacks import ATTACKS

    if not isinstance(kind, str | Mapping):
        require(not parameters, "parameters", parameters, "must be given to the attack's class")
        return kind
    table = load_parts({**({"kind": kind} if isinstance(kind, str) else kind), **parameters})
    if "aggregator" in table:
        table["aggregator"] = Aggregation.of(table["aggregator"])
    return ATTACKS.read(ATTACKS.with_defaults(table, {"f": f, "tolerate": f}))


def _check(part: Attack, n: int, has_state: bool) -> None:
    if isinstance(part, PoisonsData):
        raise ConfigError("changes data, not vectors: compute the gradients of such data instead")
    is_omniscient = getattr(part, "uses_honest_vectors", False)
    if isinstance(part, StatefulAttack) and not (has_state or is_omniscient):
        raise ConfigError("state is missing: must be the same AttackState() in every step")
    if isinstance(part, ChecksDevices):
        part.check(n)
    if isinstance(part, ReportsNoEffect) and (reason := part.no_effect(n, _MANY_ROUNDS)):
        warnings.warn(f"{type(part).__name__} has no effect: {reason}", stacklevel=3)


def _vector(message: Any, shape: tuple[int, ...]) -> Any:
    if np.shape(message) != shape:
        found = "nothing" if message is None else f"shape {np.shape(message)}"
        raise ConfigError(f"sends {found}: must send a vector of shape {shape}")
    return message
