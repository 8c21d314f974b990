"""The "A Little Is Enough" attack."""

from dataclasses import dataclass
from statistics import NormalDist
from typing import Literal

import numpy as np
from numpy.typing import NDArray

from comlad.attacks._protocol import View
from comlad.config import FiniteFloat, NonNegativeInt, Validated, require
from comlad.errors import ConfigError


@dataclass(frozen=True, slots=True)
class ALittleIsEnough(Validated):
    """A little is enough (ALIE): the honest mean minus z standard deviations, M − z σ.

    Baruch, Baruch and Goldberg, NeurIPS 2019, arXiv 1902.06156. M and σ are the coordinate-wise
    mean and standard deviation of the honest vectors. z is chosen so that s honest devices are
    expected to be farther from M than the attackers, enough to form a majority with them:
    s = ⌊n/2 + 1⌋ − f and z = Φ⁻¹((n − f − s)/(n − f)). This gives z = 0 for some n and f, such as
    n = 10 and f = 2; in that case, set z explicitly.

    Attacker knowledge: the vectors of all honest devices.

    Args:
        f: The number of Byzantine devices (default: the number in the run).
        z: The number of standard deviations (default: the formula above).
        direction: "minus" for M − z σ, "plus" for M + z σ.
    """

    f: NonNegativeInt | None = None
    z: FiniteFloat | None = None
    direction: Literal["minus", "plus"] = "minus"

    uses_honest_vectors = True

    def check(self, devices: int) -> None:
        if self.z is None and self.f is not None:
            largest_z(devices, self.f)

    def no_effect(self, devices: int, rounds: int) -> str | None:
        if self.z is None and self.f is not None and (z := largest_z(devices, self.f)) <= 0:
            return f"f = {self.f} of n = {devices} devices gives z = {z:.2g}; try z = 1.5"
        return "z = 0 sends the honest mean; try z = 1.5" if self.z == 0 else None

    def __call__(self, view: View) -> NDArray[np.float64]:
        honest, n, z = view.honest_vectors, view.participants or view.device_count, self.z
        if z is None:
            z = largest_z(n, n - len(honest.vectors) if self.f is None else self.f)
        signed = -z if self.direction == "minus" else z
        return honest.mean + signed * honest.deviation


def largest_z(n: int, f: int) -> float:
    """The z of ALIE for f of n devices; raises ConfigError if there is none."""
    supporters = n // 2 + 1 - f
    if n < 3:
        raise ConfigError(f"ALIE requires at least 3 devices, but there are {n}", key="f")
    require(supporters >= 1, "f", f, f"must be at most half of the {n} devices")
    return NormalDist().inv_cdf((n - f - supporters) / (n - f))
