"""The Byz-DM21 paper's claims about rates and variance, checked by fitting lines to the results."""

import math
from collections.abc import Iterator, Sequence

import numpy as np
from numpy.typing import NDArray
from scipy.stats import linregress

from comlad_lab.study import Claim, Comparison, RunResult, StudyResults
from comlad_lab.study.shipped.dm21 import final_gradient

_DM21, _VR = "Byz-DM21", "Byz-VR-DM21"

_ROUNDS = (200, 400, 800, 1600)
# The exponents in the paper's abstract.
_EXPONENTS = {_DM21: -4.0, _VR: -3.0}
_TOLERANCE = 0.5
_WHY_NOT = (
    "The theory bounds the worst case, up to constants. Over the factor of 8 in T, the two rates "
    "differ by a factor of only 1.2 in ε, and the mean includes the first rounds, far from the "
    "optimum."
)

_STRAIGHT, _FALL = 0.95, 1e-3

_MOMENTA = (0.1, 0.03, 0.01)
_FLOOR = "η = 0.03"
_NOISE_TOO = (
    "Measured: at this η noise contributes about as much as heterogeneity, and variance reduction "
    "does not lower it; with a smaller η the runs have not converged after T rounds."
)


def root_mean_gradient(run: RunResult) -> float:
    """ε, the root mean square of ‖∇F‖ over all rounds, which the theory bounds."""
    return float(np.sqrt(np.mean(np.square(run.metrics["gradient_norm"][:-1]))))


def rate_claims(results: StudyResults) -> Iterator[Claim]:
    """Check the number of rounds needed to reach ε, using the slope of log T against log ε."""
    epsilon = results.each(root_mean_gradient)
    for regime in ("λ = 0.1", "λ = 0.00056"):
        reached = {
            name: np.array([epsilon[f"{name}, {regime}, T = {rounds}"] for rounds in _ROUNDS])
            for name in _EXPONENTS
        }
        for name, exponent in _EXPONENTS.items():
            slopes = np.array([_power(own, _ROUNDS) for own in reached[name].T])
            yield Claim(
                f"{name} reaches ε in O(ε^{exponent:g}) rounds, {regime} (criterion: the slope of "
                f"log T over log ε differs by less than {_TOLERANCE:g})",
                Comparison(
                    f"difference from the slope, {slopes.mean():.2f}",
                    np.abs(slopes - exponent),
                    _TOLERANCE,
                    _WHY_NOT,
                ),
            )
        ratios = reached[_VR] / reached[_DM21]
        yield Claim(
            f"{_VR} needs fewer rounds than {_DM21} for small ε, {regime} (criterion: smaller ε at "
            "the largest T, with a larger advantage than at T/2)",
            Comparison(f"ε of {_VR} / {_DM21}, T = {_ROUNDS[-1]}", ratios[-1], reason=_WHY_NOT),
            Comparison(
                f"this ratio / the ratio at T = {_ROUNDS[-2]}",
                ratios[-1] / ratios[-2],
                reason=_WHY_NOT,
            ),
        )


def _power(x: NDArray[np.float64], y: Sequence[float] | NDArray[np.float64]) -> float:
    """The exponent of a power law fitted to points."""
    return float(linregress(np.log(x), np.log(y)).slope)


def smallest_relative_loss(run: RunResult) -> float:
    """The minimum of F / F(x_0)."""
    return min(run.metrics["loss"]) / run.metrics["loss"][0]


def rate(run: RunResult) -> float:
    """The per-round factor F(x_{t+1}) / F(x_t) of a line fitted to log F."""
    return math.exp(_line(run)[0])


def straightness(run: RunResult) -> float:
    """R² of the line fitted to log F."""
    return _line(run)[1]


def _line(run: RunResult) -> tuple[float, float, float]:
    """Fit a line to log F(x_t) until F is twice its minimum.

    Returns:
        The slope, R², and the ratio of the second half's slope to the first half's (1 for linear
        convergence). All are NaN if the loss hardly falls.
    """
    losses, rounds = np.array(run.metrics["loss"]), np.array(run.rounds)
    end = int(np.flatnonzero(losses <= 2 * losses.min())[0]) + 1
    start = end // 10  # skip the warm-up of the momentum
    if end - start < 6:
        return math.nan, math.nan, math.nan
    x, y = rounds[start:end], np.log(losses[start:end])
    middle = len(x) // 2
    first, second = (
        linregress(x[part], y[part]).slope for part in (slice(middle), slice(middle, None))
    )
    whole = linregress(x, y)
    return float(whole.slope), float(whole.rvalue**2), float(second / first)


def linear_claims(results: StudyResults) -> Iterator[Claim]:
    """Check for initial linear convergence under the PŁ condition."""
    r2 = results.each(straightness)
    halves = results.each(lambda run: _line(run)[2])
    falls = results.each(smallest_relative_loss)
    for name in (_DM21, _VR):
        yield Claim(
            f"{name} converges linearly at first under the PŁ condition (criterion: log F falls "
            f"along a line with R² above {_STRAIGHT:g}, the second half is at least half as steep "
            f"as the first, and F falls below {_FALL:g} F(x_0))",
            Comparison("1 − R²", 1 - r2[name], 1 - _STRAIGHT),
            Comparison("1 − slope of the second half / slope of the first", 1 - halves[name], 0.5),
            Comparison("minimum of F / F(x_0)", falls[name], _FALL),
        )


def variance_claims(results: StudyResults) -> Iterator[Claim]:
    """Check how the estimation error depends on η, and how much remains on non-IID data."""
    error = results.each(lambda run: float(run.values("estimate_error", 0.8).mean()))
    errors = {
        name: np.array([error["evenly split", name, f"η = {momentum:g}"] for momentum in _MOMENTA])
        for name in (_DM21, _VR)
    }
    slopes = np.array([_power(np.array(_MOMENTA), own) for own in errors[_VR].T])
    yield Claim(
        f"On evenly split data the error of the estimates of {_VR} is proportional to η "
        "(criterion: slope of log error over log η above 0.7)",
        Comparison("1 − slope", 1 - slopes, 0.3),
    )
    yield Claim(
        f"At the smallest η, {_MOMENTA[-1]:g}, the error of {_VR} is below that of {_DM21}, whose "
        "momentum lags behind the model",
        Comparison(f"error of {_VR} / {_DM21}", errors[_VR][-1] / errors[_DM21][-1]),
    )
    final = results.each(final_gradient)
    one, other, whole = (
        final["one class per device", name, _FLOOR]
        for name in (_DM21, _VR, f"{_DM21}, all samples")
    )
    yield Claim(
        "Ours: on heterogeneous data the final error is due to heterogeneity, which variance "
        f"reduction does not lower (criterion: at {_FLOOR} and with one class per device, the "
        "final ‖∇F‖² is at most a third larger than with all samples, and the methods differ by "
        "at most a third)",
        Comparison(f"‖∇F‖² of {_DM21}, b = 1 / all samples", one / whole, 4 / 3, _NOISE_TOO),
        Comparison(f"‖∇F‖² of {_VR} / {_DM21}", other / one, 4 / 3),
        Comparison(f"‖∇F‖² of {_DM21} / {_VR}", one / other, 4 / 3),
    )
