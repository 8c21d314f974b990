"""The convergence bounds of LAD and Com-LAD (LAD, Section VI).

As in the paper, (32) and (34) refer to the sum F of the N subset losses, while (35) and (36) refer
to their mean. Divide (32) or (34) by N² to compare them.

ξ3 and ξ4 as printed do not follow from Theorem 1; `Bounds.as_printed` selects the printed ones.
"""

import math
from dataclasses import dataclass

from comlad.config import require

__all__ = ["Bounds", "Parameters", "baseline_error", "coverage_imbalance", "smallest_useful_load"]


@dataclass(frozen=True, slots=True)
class Parameters:
    """The parameters of the bounds.

    Args:
        devices: N, the number of devices and of subsets.
        honest: H, the number of honest devices.
        load: d, the number of subsets per device.
        kappa: κ, the robustness coefficient of the aggregator (Definition 1).
        beta: β, the bound on heterogeneity (Assumption 2).
        delta: δ of the compressor (Definition 2); 0 for LAD.
        smoothness: L (Assumption 1); used only for the step size and (32).
    """

    devices: int
    honest: int
    load: int
    kappa: float
    beta: float = 1.0
    delta: float = 0.0
    smoothness: float = 1.0

    def __post_init__(self) -> None:
        n = self.devices
        require(n >= 2, "devices", n, "must be at least 2")
        requirement = f"must be more than {n / 2:g} and at most {n}"
        require(n < 2 * self.honest <= 2 * n, "honest", self.honest, requirement)
        require(1 <= self.load <= n, "load", self.load, f"must be between 1 and {n}")
        for name in ("kappa", "beta", "delta"):
            value = getattr(self, name)
            require(0 <= value < math.inf, name, value, "must be finite and at least 0")
        requirement = "must be a positive number"
        require(0 < self.smoothness < math.inf, "smoothness", self.smoothness, requirement)


@dataclass(frozen=True, slots=True)
class Bounds:
    """Theorem 1 (Com-LAD, κ1..κ4). For δ = 0 it reduces to Theorem 2 (LAD, ξ1..ξ4).

    Args:
        as_printed: For δ = 0, use the factor 8 printed in ξ3 and ξ4, (30) and (31), instead of
            the 4 that follows from κ3 and κ4, (24) and (25).
    """

    parameters: Parameters
    as_printed: bool = False

    @property
    def constants(self) -> tuple[float, float, float, float]:
        """κ1, κ2, κ3, κ4 of (21), (22), (24) and (25)."""
        parameters = self.parameters
        n, h, d = parameters.devices, parameters.honest, parameters.load
        imbalance = coverage_imbalance(n, h, d)
        beta_squared = parameters.beta**2
        compression = (1 / h + 1) * 4 * parameters.delta / d
        kappa1 = n * beta_squared * compression + 4 * beta_squared * (n - d) * n / (d * h * (n - 1))
        kappa2 = (compression + 4 * imbalance) / n
        factor = 8 if self.as_printed and parameters.delta == 0 else 4
        shared = 4 * parameters.delta / (h * d) + factor * imbalance
        kappa3 = shared * n * beta_squared
        kappa4 = 2 / n**2 + shared / n
        return kappa1, kappa2, kappa3, kappa4

    @property
    def margin(self) -> float:
        """1/N − √(κ κ2), which the theorem requires to be positive."""
        return 1 / self.parameters.devices - math.sqrt(self.parameters.kappa * self.constants[1])

    @property
    def applies(self) -> bool:
        """True if the theorem applies for some step size: √(κ κ2) < 1/N."""
        return self.margin > 0

    @property
    def largest_step_size(self) -> float:
        """The γ below which the theorem applies; 0 if there is none."""
        if not self.applies:
            return 0.0
        _, kappa2, _, kappa4 = self.constants
        coefficient = self.parameters.kappa * kappa2 + kappa4
        return self.margin / (self.parameters.smoothness * coefficient)

    def error(self, step_size: float) -> float:
        """The error term of Com-LAD, (32), or of LAD, (34), at the step size γ.

        Infinite where the theorem does not apply: no bound is proven there, though training
        may work.
        """
        require(0 < step_size < math.inf, "step_size", step_size, "must be a positive number")
        if not step_size < self.largest_step_size:
            return math.inf
        kappa, smoothness = self.parameters.kappa, self.parameters.smoothness
        kappa1, kappa2, kappa3, kappa4 = self.constants
        numerator = self.error_order() / 2 + step_size * smoothness * (kappa * kappa1 + kappa3)
        return numerator / (self.margin - step_size * smoothness * (kappa * kappa2 + kappa4))

    def error_order(self) -> float:
        """κ1 √κ / √κ2, the order of the error in (33), which Figs. 2 and 3 plot.

        It is twice the numerator of (32) for γ → 0. It lacks the denominator 1/N − √(κ κ2), so it
        is finite even where the theorem does not apply. It is 0 at d = N without compression.
        """
        kappa1, kappa2, *_ = self.constants
        return kappa1 * math.sqrt(self.parameters.kappa / kappa2) if kappa2 else 0.0

    def simplified_error(self) -> float:
        """The error of LAD for large N, (35): β² √(κ (N − d) N / (d H (N − H))).

        The printed root may cover κ alone or the whole fraction; the paper's threshold for d
        follows only from the latter. Infinite without Byzantine devices, where (35) divides by
        zero.
        """
        parameters = self.parameters
        n, h, d = parameters.devices, parameters.honest, parameters.load
        hint = "(35) assumes no compression"
        require(parameters.delta == 0, "delta", parameters.delta, "must be 0", hint)
        if n == h:
            return math.inf
        ratio = parameters.kappa * (n - d) * n / (d * h * (n - h))
        return parameters.beta**2 * math.sqrt(ratio)


def baseline_error(parameters: Parameters) -> float:
    """The error of robust aggregation without redundancy, (36): β² κ."""
    return parameters.beta**2 * parameters.kappa


def smallest_useful_load(parameters: Parameters) -> float:
    """The d above which (35) is below (36): N² / (κ H (N − H) + N)."""
    n, h = parameters.devices, parameters.honest
    return n**2 / (parameters.kappa * h * (n - h) + n)


def coverage_imbalance(devices: int, honest: int, load: int) -> float:
    """The imbalance with which H random rows h of the task matrix Ŝ cover the subsets (Lemma 1).

    E‖(1/(dH)) h Ŝ − (1/N) 1‖² = (N−H)(N−d) / (dH(N−1)N).
    """
    n, h, d = devices, honest, load
    return (n - h) * (n - d) / (d * h * (n - 1) * n)
