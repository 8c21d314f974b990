"""The exact (ε, δ) of Gaussian noise without sampling.

A sum with sensitivity C and noise of standard deviation σ C has µ = 1/σ. Several such
releases have µ² = Σ 1/σ_t² (Dong, Roth and Su, arXiv 1905.02383, Corollary 3.3), even if each σ_t
is chosen adaptively and releases stop at a budget (Smith and Thakurta, 2210.17520).
"""

import math
from collections.abc import Callable

# The range in which float64 is accurate enough for `_delta`.
MAX_EPSILON, MIN_DELTA = 100.0, 1e-15
_MAX_MU, _MAX_EXPONENT = 30.0, 600.0


def mu_of(epsilon: float, delta: float) -> float:
    """The largest µ that is (ε, δ)-private, for ε ≤ `MAX_EPSILON` and δ ≥ `MIN_DELTA`."""
    return _bisect(lambda mu: _delta(mu, epsilon) <= delta, _MAX_MU)[0]


def epsilon_of(mu: float, delta: float) -> float:
    """The smallest ε with which µ is (ε, δ)-private; infinite if it is above 600."""
    if mu == 0 or _delta(mu, 0) <= delta:
        return 0.0
    if _delta(mu, _MAX_EXPONENT) > delta:
        return math.inf
    return _bisect(lambda epsilon: _delta(mu, epsilon) > delta, _MAX_EXPONENT)[1]


def _delta(mu: float, epsilon: float) -> float:
    """Φ(−ε/µ + µ/2) − e^ε Φ(−ε/µ − µ/2): Balle and Wang, ICML 2018, Theorem 8."""
    first, second = (math.erfc((epsilon / mu + half) / math.sqrt(2)) for half in (-mu / 2, mu / 2))
    return (first - math.exp(epsilon) * second) / 2


def _bisect(holds: Callable[[float], bool], high: float) -> tuple[float, float]:
    """Bracket the point in [0, high] up to which a condition holds."""
    low = 0.0
    # Stop before full precision, because erfc rounds differently on different hosts.
    while high - low > 1e-10 * high:
        middle = (low + high) / 2
        low, high = (middle, high) if holds(middle) else (low, middle)
    return low, high
