"""The convergence bounds of LAD and Com-LAD (LAD, Section VI).

As in the paper, (32) and (34) refer to the sum F of the N subset losses, while (35) and (36) refer
to their mean. Divide (32) or (34) by N² to compare them.

The paper prints a factor of 8 in ξ3 and ξ4, (30) and (31), where Theorem 1 gives 4. This does not
affect the figures, which use only κ1 and κ2.
"""

import math
from dataclasses import dataclass

from comlad.config import require


@dataclass(frozen=True, slots=True)
class Bounds:
    """The bounds of Theorem 1 (Com-LAD). For δ = 0, it reduces to Theorem 2 (LAD).

    Args:
        devices: N, the number of devices and of subsets.
        honest: H, the number of honest devices.
        load: d, the number of subsets per device.
        kappa: κ, the robustness coefficient of the aggregator (Definition 1).
        beta: β, the bound on heterogeneity (Assumption 2).
        delta: δ of the compressor (Definition 2); 0 for LAD.
    """

    devices: int
    honest: int
    load: int
    kappa: float
    beta: float = 1.0
    delta: float = 0.0

    def __post_init__(self) -> None:
        n = self.devices
        require(n >= 2, "devices", n, "must be at least 2")
        requirement = f"must be more than {n / 2:g} and at most {n}"
        require(n < 2 * self.honest <= 2 * n, "honest", self.honest, requirement)
        require(1 <= self.load <= n, "load", self.load, f"must be between 1 and {n}")
        for name in ("kappa", "beta", "delta"):
            value = getattr(self, name)
            require(0 <= value < math.inf, name, value, "must be finite and at least 0")

    @property
    def constants(self) -> tuple[float, float]:
        """κ1 and κ2, from (21) and (22)."""
        n, h, d = self.devices, self.honest, self.load
        compression = (1 / h + 1) * 4 * self.delta / d
        kappa1 = n * self.beta**2 * compression + 4 * self.beta**2 * (n - d) * n / (d * h * (n - 1))
        kappa2 = (compression + 4 * coverage_imbalance(n, h, d)) / n
        return kappa1, kappa2

    @property
    def margin(self) -> float:
        """1/N − √(κ κ2), which the theorem requires to be positive."""
        return 1 / self.devices - math.sqrt(self.kappa * self.constants[1])

    @property
    def applies(self) -> bool:
        """True if the theorem applies for some step size: √(κ κ2) < 1/N."""
        return self.margin > 0

    def error_order(self) -> float:
        """κ1 √κ / √κ2, the order of the error in (33), which Figs. 2 and 3 plot.

        It is twice the numerator of (32) for γ → 0. It lacks the denominator 1/N − √(κ κ2), so it
        is finite even where the theorem does not apply. It is 0 at d = N without compression.
        """
        kappa1, kappa2 = self.constants
        return kappa1 * math.sqrt(self.kappa / kappa2) if kappa2 else 0.0

    def simplified_error(self) -> float:
        """The error of LAD for large N, (35): β² √(κ (N − d) N / (d H (N − H))).

        The paper's typesetting leaves open whether the root covers κ or the whole fraction; only
        the latter gives its threshold for d. The result is infinite without Byzantine devices.
        """
        n, h, d = self.devices, self.honest, self.load
        require(self.delta == 0, "delta", self.delta, "must be 0", "(35) assumes no compression")
        if n == h:
            return math.inf
        ratio = self.kappa * (n - d) * n / (d * h * (n - h))
        return self.beta**2 * math.sqrt(ratio)

    def baseline_error(self) -> float:
        """The error of robust aggregation without redundancy, (36): β² κ."""
        return self.beta**2 * self.kappa

    def smallest_useful_load(self) -> float:
        """The d above which (35) is below (36): N² / (κ H (N − H) + N)."""
        n, h = self.devices, self.honest
        return n**2 / (self.kappa * h * (n - h) + n)


def coverage_imbalance(devices: int, honest: int, load: int) -> float:
    """The imbalance with which H random rows h of the task matrix Ŝ cover the subsets (Lemma 1).

    E‖(1/(dH)) h Ŝ − (1/N) 1‖² = (N−H)(N−d) / (dH(N−1)N).
    """
    n, h, d = devices, honest, load
    return (n - h) * (n - d) / (d * h * (n - 1) * n)
