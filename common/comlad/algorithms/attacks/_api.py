"""Apply an attack in a custom training loop, outside of a run.

The vectors have dimension Q. There are H honest devices and f Byzantine devices, n in total.
"""

import warnings
from collections.abc import Mapping
from dataclasses import dataclass, field
from numbers import Integral
from typing import Any, NoReturn, cast

import numpy as np
from numpy.random import Generator
from numpy.typing import ArrayLike, NDArray

from comlad.algorithms.aggregation import Aggregation
from comlad.algorithms.attacks._honest_vectors import HonestVectors
from comlad.algorithms.attacks._interface import (
    Attack,
    AttackCapabilities,
    ChecksDevices,
    PoisonsData,
    ReportsNoEffect,
    StatefulAttack,
    View,
)
from comlad.algorithms.attacks._simulated import with_simulated_aggregators
from comlad.algorithms.attacks._uplink import Uplink
from comlad.algorithms.estimators import StateVectors
from comlad.arrays.tensors import to_array, to_type_of
from comlad.config.checks import error_context, require
from comlad.errors import ConfigError, brief
from comlad.plugins.files import load_references

_MANY_ROUNDS = 2**32  # stands in for the unknown length of the caller's loop


@dataclass(slots=True)
class AttackState:
    """The state of an attack between the steps of a training loop; `attack` updates it.

    Args:
        round: The number of times that `attack` has been called with this state.
        devices: Maps each attacker's row in the result of `attack` to that attacker's state.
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
    """Compute the vectors that f Byzantine devices send, given H honest vectors; n = H + f.

        attack(gradients, "alie", f=4, z=1.5)
        attack(gradients, "opt-ipm", f=4, aggregator="krum")

    Parameters that make the attack ineffective issue a UserWarning.

    Args:
        honest_vectors: An array, a tensor or a list of either, shape (H, Q).
        kind: The name of an attack, an attack object, or a dictionary with the name as "kind" and
            the attack's parameters.
        f: The number of Byzantine devices.
        own: The vectors that the attackers would send if they were honest, shape (f, Q), for
            attacks such as sign-flip (default: the honest mean).
        rng: A generator or a seed for randomized attacks (default: unseeded).
        state: Needed by attacks that remember earlier steps, such as replay and mimic. Pass the
            same object in every step. Without it, mimic uses only the current step's vectors.
        parameters: The parameters of the attack.

    Returns:
        An array of shape (f, Q), float32 for float32 input and otherwise float64. For tensor
        inputs, a detached tensor on the same device, with the widest float type among the vectors.

    Raises:
        ConfigError: The attack needs more than vectors (such as data or a compressor), it does not
            support this n and f, or an argument is invalid.
    """
    honest_matrix = to_array("honest_vectors", honest_vectors)
    is_matrix = honest_matrix.ndim == 2 and honest_matrix.size > 0
    require(is_matrix, "honest_vectors.shape", honest_matrix.shape, "must be (H, Q) for H devices")
    require(isinstance(f, Integral) and f >= 0, "f", f, "must be a non-negative integer")
    configured_attack = _build_attack(kind, int(f), parameters)

    honest = HonestVectors(lambda: honest_matrix)
    honest_count, width = honest_matrix.shape
    byzantine_matrix = np.empty((f, width), honest_matrix.dtype)
    own_vectors: NDArray[Any]
    if own is None:
        own_vectors = np.broadcast_to(honest.mean, byzantine_matrix.shape)
    else:
        own_vectors = to_array("own", own)
    has_right_shape = own_vectors.shape == byzantine_matrix.shape
    require(has_right_shape, "own.shape", own_vectors.shape, f"must be {byzantine_matrix.shape}")

    n = honest_count + f
    rng = np.random.default_rng(rng)
    with error_context(f"{type(configured_attack).__name__}:"):
        if f > 0:
            _check_usable_in_loop(configured_attack, n, has_state=state is not None)
        if state is None:
            state = AttackState()
        for row, own_vector in enumerate(own_vectors):
            loop_view = _LoopView(
                honest=own_vector,
                honest_vectors=honest,
                round=state.round,
                device=honest_count + row,  # the attackers have the highest IDs
                device_count=n,
                rng=rng,
                state=state.devices.get(row, {}),
            )
            view = cast("View", loop_view)
            byzantine_matrix[row] = _attack_vector(configured_attack, view)
            if isinstance(configured_attack, StatefulAttack):
                state.devices[row] = configured_attack.next_state(view)

    state.round += 1
    return to_type_of(honest_vectors, byzantine_matrix)


@dataclass(frozen=True, slots=True, eq=False)
class _LoopView:
    """The fields of a `View` that exist outside of a run.

    An attack that reads any other member of `View` gets a ConfigError that names the member.
    """

    honest: NDArray[Any]
    honest_vectors: HonestVectors
    round: int
    device: int
    device_count: int
    rng: Generator
    state: StateVectors
    participants: None = None

    @property
    def uplink(self) -> Uplink:
        return Uplink(self.honest_vectors)

    def __getattr__(self, name: str) -> NoReturn:
        is_view_member = name in View.__annotations__ or hasattr(View, name)
        if not is_view_member:
            raise AttributeError(name)
        raise ConfigError(f"it uses view.{name}, which is available only in a run", code="conflict")


def _attack_vector(configured_attack: Attack, view: View) -> NDArray[Any]:
    """Call the attack; raises ConfigError unless it returns a vector of the honest shape."""
    message: Any = configured_attack(view)
    shape = np.shape(message)
    if shape != view.honest.shape:
        raise ConfigError(f"it sends {brief(message)} instead of a full vector", code="conflict")
    return cast("NDArray[Any]", message)


def _build_attack(
    kind: str | Mapping[str, object] | Attack, f: int, parameters: dict[str, Any]
) -> Attack:
    """Construct the attack from the arguments of `attack`; an attack object is returned as is."""
    # Imported here because the package, which holds the registry, imports this module.
    from comlad.algorithms.attacks import ATTACKS

    if not isinstance(kind, str | Mapping):
        if parameters:
            message = f"pass {', '.join(parameters)} to {type(kind).__name__}, not to attack()"
            raise ConfigError(message, key=next(iter(parameters)), code="conflict")
        return kind

    base_table = {"kind": kind} if isinstance(kind, str) else kind
    table = load_references({**base_table, **parameters})
    if "aggregator" in table:
        table["aggregator"] = Aggregation.of(table["aggregator"])
    configured = ATTACKS.read(ATTACKS.with_defaults(table, {"f": f, "tolerate": f}))
    return with_simulated_aggregators(configured)


def _check_usable_in_loop(configured_attack: Attack, n: int, *, has_state: bool) -> None:
    """Raise ConfigError if the attack cannot work in a custom loop; warn if it has no effect."""
    if isinstance(configured_attack, PoisonsData):
        raise ConfigError("it poisons data, not vectors; modify your data instead", code="conflict")

    AttackCapabilities.check(configured_attack)

    # An omniscient attack can do without state, because it has the current honest vectors.
    is_omniscient = AttackCapabilities.of(configured_attack).uses_honest_vectors
    needs_state = isinstance(configured_attack, StatefulAttack) and not is_omniscient
    if needs_state and not has_state:
        message = "it keeps state between steps; pass the same AttackState() as `state` each time"
        raise ConfigError(message, key="state", code="missing")

    if isinstance(configured_attack, ChecksDevices):
        configured_attack.check(n)
    if isinstance(configured_attack, ReportsNoEffect):
        reason = configured_attack.no_effect(n, _MANY_ROUNDS)
        if reason:
            warnings.warn(
                f"{type(configured_attack).__name__} has no effect: {reason}", stacklevel=3
            )
