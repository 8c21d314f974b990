"""Attacks that send a negative multiple of an honest vector or of the honest mean.

There are n devices, f of which are Byzantine. `view.honest` is the vector that a Byzantine device
would send if it were honest. LAD is the method of Li, Allouah, Guerraoui, Skoglund and Xiao (arXiv
2603.28780), and Byz-DM21 is that of Li, Liu and Yi (arXiv 2603.15144). ByzFL is a library of robust
aggregators and attacks that we compare with.
"""

from dataclasses import dataclass
from typing import Literal

import numpy as np

from comlad.algorithms.aggregation import NormThresholding
from comlad.algorithms.attacks._interface import AttackCapabilities, Gain, Vector, View
from comlad.config.checks import require
from comlad.config.fields import FiniteFloat, MomentumFactor, NonNegativeInt, Validated

# This factor keeps the attack's norm below an honest norm, even after rounding to float32.
_NORM_SAFETY_FACTOR = 1 - 1e-6


@dataclass(frozen=True, slots=True)
class SignFlip(Validated):
    """An honest vector times a negative factor (LAD, Section VII).

    LAD and Byz-VR-MARINA (Gorbunov et al., ICLR 2023) flip the device's own vector. ByzFL flips the
    honest mean, and the released code of Byz-DM21 flips a random honest vector. LAD uses the factor
    −2, and the others use −1.

    Attacker knowledge: its own honest vector; for "mean" and "random", the vectors of all
    honest devices.

    Args:
        factor: The multiplier.
        target: The vector to flip: "own", "mean" or "random". Each attacker draws its own random
            vector.
    """

    factor: FiniteFloat = -2.0
    target: Literal["own", "mean", "random"] = "own"

    def no_effect(self, devices: int, rounds: int) -> str | None:
        return None if self.factor != 1 else "factor = 1 flips nothing; try factor = -2"

    @property
    def capabilities(self) -> AttackCapabilities:
        return AttackCapabilities(uses_honest_vectors=self.target != "own", scales_own_vector=True)

    @property
    def own_factor(self) -> float | None:
        return self.factor if self.target == "own" else None

    def __call__(self, view: View) -> Vector:
        if self.target == "own":
            return self.factor * view.honest
        if self.target == "mean":
            return self.factor * view.honest_vectors.mean
        row = view.rng.integers(len(view.honest_vectors))
        return self.factor * view.honest_vectors[row]


@dataclass(frozen=True, slots=True)
class GradientAscent(Validated):
    """The device's own honest vector times −c (reversed gradient).

    The released code of DRACO (Chen et al., ICML 2018) uses c = 100.

    Attacker knowledge: its own honest vector.

    Args:
        factor: c, at least 1.
    """

    factor: Gain = 1.0

    capabilities = AttackCapabilities(scales_own_vector=True)

    @property
    def own_factor(self) -> float:
        return -self.factor

    def __call__(self, view: View) -> Vector:
        return self.own_factor * view.honest


@dataclass(frozen=True, slots=True)
class InnerProductManipulation(Validated):
    """Inner product manipulation (IPM): −ε times the mean of the honest vectors.

    Xie, Koyejo and Gupta, "Fall of Empires", UAI 2019, arXiv 1903.03936. The goal is a negative
    inner product between the aggregate and the honest mean. A small ε stays close to the honest
    vectors and so evades robust aggregators. With f attackers among n devices, the attack reverses
    the plain mean if ε f > n − f.

    Attacker knowledge: the vectors of all honest devices.

    Args:
        epsilon: ε, the strength of the attack.
    """

    epsilon: FiniteFloat = 0.1

    capabilities = AttackCapabilities(uses_honest_vectors=True)

    @property
    def synonym(self) -> FallOfEmpires:
        """The same attack in the notation of `foe`, as a user would write it."""
        return FallOfEmpires(round(self.epsilon + 1, 14))

    def no_effect(self, devices: int, rounds: int) -> str | None:
        return None if self.epsilon != -1 else "epsilon = -1 sends the honest mean; try 0.1"

    def __call__(self, view: View) -> Vector:
        return -self.epsilon * view.honest_vectors.mean


@dataclass(frozen=True, slots=True)
class FallOfEmpires(Validated):
    """Fall of Empires (FOE): (1 − τ) times the mean of the honest vectors.

    This is `ipm` with ε = τ − 1, in the notation of later papers. Note that ByzFL's τ is the ε of
    `ipm`. `opt-ipm` searches for the most damaging factor.

    Attacker knowledge: the vectors of all honest devices.

    Args:
        tau: τ; values above 1 reverse the mean.
    """

    tau: FiniteFloat = 1.1

    capabilities = AttackCapabilities(uses_honest_vectors=True)

    @property
    def synonym(self) -> InnerProductManipulation:
        """The same attack in the notation of `ipm`, as a user would write it."""
        return InnerProductManipulation(round(self.tau - 1, 14))

    def no_effect(self, devices: int, rounds: int) -> str | None:
        return None if self.tau != 0 else "tau = 0 sends the honest mean; use a value above 1"

    def __call__(self, view: View) -> Vector:
        return (1 - self.tau) * view.honest_vectors.mean


@dataclass(frozen=True, slots=True)
class NormHiding(Validated):
    """The reversed honest mean, with the largest norm that survives norm thresholding.

    `norm-thresholding` (Ghosh et al., arXiv 1911.09721) keeps the k = ⌈(1 − β) n⌉ vectors with the
    smallest norms. All f Byzantine vectors are kept if at most k − f honest vectors have a smaller
    norm. The attack therefore uses a norm just below the (k − f + 1)-th smallest honest norm,
    clamped to the range of the honest norms. The attack is only approximate if the compressor
    changes norms.

    Attacker knowledge: the vectors of all honest devices, and β.

    Args:
        beta: β, the fraction of the vectors that the aggregator drops.
        f: The number of Byzantine devices (default: the number in the run).
    """

    beta: MomentumFactor = 0.2
    f: NonNegativeInt | None = None

    capabilities = AttackCapabilities(uses_honest_vectors=True)

    def check(self, devices: int) -> None:
        f = 0 if self.f is None else self.f
        require(2 * f < devices, "f", f, f"must be under half of the {devices} devices")

    def __call__(self, view: View) -> Vector:
        sorted_norms = np.sort(view.honest_vectors.norms)
        honest_count = len(sorted_norms)
        n = view.participants or view.device_count  # the number of devices in this round
        f = n - honest_count if self.f is None else self.f
        kept_count = n - NormThresholding(self.beta).removed_count(n, f)
        # Counted from 0, this is the rank of the smallest honest norm that the aggregator may drop.
        rank = min(max(kept_count - f, 0), honest_count - 1)
        target_norm = _NORM_SAFETY_FACTOR * sorted_norms[rank]

        mean = view.honest_vectors.mean
        mean_norm = np.sqrt(mean @ mean)
        return -mean * (target_norm / mean_norm) if mean_norm > 0 else -mean
