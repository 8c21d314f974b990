"""Attacks that send constants or noise."""

from dataclasses import dataclass
from typing import Literal

import numpy as np

from comlad.attacks._protocol import Vector, View
from comlad.config import FiniteFloat, NonNegativeFloat, Validated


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

    Attacker knowledge: none.

    Args:
        value: The value to send.
    """

    value: FiniteFloat = -100.0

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
        own = view.honest
        scale = self.deviation
        if self.relative:
            scale *= float(np.sqrt((own**2).mean()))
        noise = scale * view.rng.standard_normal(len(own))
        return noise if self.around == "zero" else own + noise
