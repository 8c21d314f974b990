"""Device and network faults: crashes, stale messages, bit errors, constants and noise.

`view.honest` is the vector that the device would send if it were honest. The `no_effect` methods
return a warning if the parameters make an attack harmless; see `ReportsNoEffect`.
"""

from dataclasses import dataclass
from typing import Literal

import numpy as np

from comlad.algorithms.attacks._interface import AttackCapabilities, Vector, View
from comlad.algorithms.estimators import StateVectors
from comlad.config.fields import (
    FiniteFloat,
    Fraction,
    NonNegativeFloat,
    NonNegativeInt,
    PositiveInt,
    Validated,
)


@dataclass(frozen=True, slots=True)
class Crash(Validated):
    """A crash-stop fault: the device stops replying from a given round on.

    The device stays connected, and sends replies without an update. Rounds therefore do not wait
    for it.

    Attacker knowledge: none.

    Args:
        since: The first round without a reply.
    """

    since: NonNegativeInt = 0

    capabilities = AttackCapabilities(withholds_replies=True)

    def no_effect(self, devices: int, rounds: int) -> str | None:
        if self.since < rounds:
            return None
        return f"since = {self.since} is after the last round, which is {rounds - 1}"

    def __call__(self, view: View) -> Vector | None:
        return None if view.round >= self.since else view.honest


@dataclass(frozen=True, slots=True)
class _DelayedAttack(Validated):
    """A base class for attacks that use a model or a vector from an earlier round.

    The state holds the arrays of recent rounds. Its keys are the round numbers as strings.

    Args:
        delay: The staleness of the model or vector, in rounds.
    """

    delay: PositiveInt = 1

    def no_effect(self, devices: int, rounds: int) -> str | None:
        if self.delay < rounds:
            return None
        return f"delay = {self.delay} is too long for a run of {rounds} rounds"

    def _state_with(self, view: View, array: Vector) -> StateVectors:
        """Add this round's array to the state, and drop the arrays that no later round needs."""
        oldest_needed_round = view.round + 1 - self.delay
        state = {key: old for key, old in view.state.items() if int(key) >= oldest_needed_round}
        state[str(view.round)] = array
        return state


@dataclass(frozen=True, slots=True)
class Straggler(_DelayedAttack):
    """The coded gradient of the current task, computed at the model from `delay` rounds ago.

    The device behaves honestly if it did not receive that model.

    Attacker knowledge: the models that it received.
    """

    capabilities = AttackCapabilities(uses_gradients=True)

    def __call__(self, view: View) -> Vector:
        stale_model = view.state.get(str(view.round - self.delay))
        if stale_model is None:
            return view.honest
        return view.coded_gradient(view.task, model=stale_model)

    def next_state(self, view: View) -> StateVectors:
        return self._state_with(view, view.model)


@dataclass(frozen=True, slots=True)
class Replay(_DelayedAttack):
    """The device's own honest vector from `delay` rounds ago.

    The vector is well-formed, but belongs to an earlier task and model. The device behaves honestly
    if it did not participate in that round.

    Attacker knowledge: its own honest vectors.
    """

    def __call__(self, view: View) -> Vector:
        return view.state.get(str(view.round - self.delay), view.honest)

    def next_state(self, view: View) -> StateVectors:
        return self._state_with(view, view.honest.copy())


@dataclass(frozen=True, slots=True)
class BitFlip(Validated):
    """The device's own honest vector, with one bit flipped in each affected value.

    Xie et al., arXiv 1802.10116. The defaults negate the whole vector, which Gorbunov et al.
    (Byz-VR-MARINA, ICLR 2023) call bit flipping. Setting bit = "any" models a memory error: a
    flipped exponent bit makes a value huge, tiny or non-finite.

    Attacker knowledge: its own honest vector.

    Args:
        bit: "sign" flips the sign bit; "any" flips a random bit of each affected value.
        rate: The probability that a coordinate is affected.
    """

    bit: Literal["sign", "any"] = "sign"
    rate: Fraction = 1.0

    def __call__(self, view: View) -> Vector:
        honest_vector = view.honest
        width = len(honest_vector)
        dtype = honest_vector.dtype
        is_affected = view.rng.random(width) < self.rate

        bit_count = 8 * dtype.itemsize
        if self.bit == "sign":
            bit_positions = np.array([bit_count - 1])  # broadcasts to all coordinates
        else:
            bit_positions = view.rng.integers(bit_count, size=width)

        unsigned = np.dtype(f"u{dtype.itemsize}")
        masks = is_affected.astype(unsigned) << bit_positions.astype(unsigned)
        bit_patterns = honest_vector.view(unsigned)
        flipped = bit_patterns ^ masks
        return np.asarray(flipped).view(dtype)


@dataclass(frozen=True, slots=True)
class Zero:
    """The zero vector, as from a device that does not compute anything.

    Attacker knowledge: none.
    """

    def __call__(self, view: View) -> Vector:
        return np.zeros_like(view.honest)


@dataclass(frozen=True, slots=True)
class Constant(Validated):
    """The same value in every coordinate (released code of DRACO, Chen et al., ICML 2018).

    This attack cannot harm softmax regression through the mean: adding one value to all parameters
    shifts all logits equally, which changes no prediction. It then acts like `zero`.

    Attacker knowledge: none.

    Args:
        value: The value to send.
    """

    value: FiniteFloat = -100.0

    capabilities = AttackCapabilities(sends_constant=True)

    def __call__(self, view: View) -> Vector:
        return np.full_like(view.honest, self.value)


@dataclass(frozen=True, slots=True)
class NonFinite:
    """NaN or infinity in every coordinate, which the server rejects.

    Attacker knowledge: none.

    Args:
        value: The value to send.
    """

    value: Literal["nan", "inf", "-inf"] = "nan"

    def __call__(self, view: View) -> Vector:
        return np.full_like(view.honest, float(self.value))


@dataclass(frozen=True, slots=True)
class Gaussian(Validated):
    """Gaussian noise, alone or added to the honest vector (Blanchard et al., NeurIPS 2017).

    Each Byzantine device draws its own noise from N(0, σ²I).

    Attacker knowledge: its own honest vector; none if σ is absolute and the center is zero.

    Args:
        deviation: The standard deviation σ.
        around: The center of the noise: "zero" or the device's "own" honest vector.
        relative: If true, σ is in units of the honest vector's root mean square.
    """

    deviation: NonNegativeFloat = 10.0
    around: Literal["zero", "own"] = "zero"
    relative: bool = True

    def no_effect(self, devices: int, rounds: int) -> str | None:
        if self.deviation > 0 or self.around == "zero":
            return None
        return "deviation = 0 sends the honest vector; use a positive value"

    def __call__(self, view: View) -> Vector:
        honest = view.honest
        deviation = self.deviation
        if self.relative:
            deviation *= float(np.sqrt((honest**2).mean()))
        noise = deviation * view.rng.standard_normal(len(honest))
        return noise if self.around == "zero" else honest + noise
