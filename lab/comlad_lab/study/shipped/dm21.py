"""The claims of the Byz-DM21 paper, and our own, for the dm21*.toml studies.

The paper is by Li, Liu and Yi (arXiv 2603.15144). As in the paper, F is the loss, T the number of
rounds, η the momentum parameter, and b the batch size. "VR" stands for variance reduction.

The first line of a public measure's docstring appears in the captions of the report.
"""

import math
from collections.abc import Iterator, Sequence
from itertools import product
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray
from scipy.stats import linregress

from comlad_lab.study._claims import Claim, Comparison
from comlad_lab.study._grid import StudyResults
from comlad_lab.study._run_result import RunResult

_DM21 = "Byz-DM21"
_VR = "Byz-VR-DM21"
_SGDM = "Byz-EF21-SGDM"
_NAIVE = "naive SGD"
# Sign flipping, label flipping, inner product manipulation, and "a little is enough".
_ATTACKS = ("SF", "LF", "IPM", "ALIE")
# Some claims are checked under only these two attacks.
_MAIN_ATTACKS = ("SF", "ALIE")
# A run has converged if ‖∇F‖² falls to this fraction of its initial value.
_CONVERGED_FRACTION = 0.1

# The values of T to which the convergence rate is fitted.
_ROUND_COUNTS = (200, 400, 800, 1600)
# The paper's abstract states that each method reaches ‖∇F‖ ≤ ε in O(ε^exponent) rounds.
_RATE_EXPONENTS = {_DM21: -4.0, _VR: -3.0}
_EXPONENT_TOLERANCE = 0.5
_RATE_REASON = (
    "The theory bounds the worst case, up to constants. Over the factor of 8 in T, the two rates "
    "differ by a factor of only 1.2 in ε, and the mean includes the first rounds, far from the "
    "optimum."
)

# Linear convergence: the minimum R² of the fitted line, and the relative loss to reach.
_MIN_R2 = 0.95
_TARGET_RELATIVE_LOSS = 1e-3

_MOMENTA = (0.1, 0.03, 0.01)
# The label of the momentum at which the final errors of the methods are compared.
_ERROR_FLOOR_MOMENTUM = "η = 0.03"
_NOISE_REASON = (
    "Measured: at this η noise contributes about as much as heterogeneity, and variance reduction "
    "does not lower it; with a smaller η the runs have not converged after T rounds."
)


def final_gradient(run: RunResult) -> float:
    """Mean ‖∇F‖² over the last fifth of the rounds."""
    return float((run.values("gradient_norm", start=0.8) ** 2).mean())


def log_final_gradient(run: RunResult) -> float:
    """Logarithm of the mean ‖∇F‖² over the last fifth of the rounds."""
    return math.log(final_gradient(run))


def _relative_gradient(run: RunResult) -> float:
    return final_gradient(run) / run.metrics["gradient_norm"][0] ** 2


def _growth(run: RunResult) -> float:
    """The mean loss over the last fifth of the rounds, divided by the mean from T/10 to 3T/10."""
    final = run.values("loss", start=0.8).mean()
    early = run.values("loss", start=0.1, end=0.3).mean()
    return float(final / early)


def claims(results: StudyResults) -> Iterator[Claim]:
    """The paper's claims about attacks. Where it gives no criterion, we state our own."""
    if "rule" in results.study.axes:  # only in the extended study
        results = results.where(rule="CWTM")

    # Measured per run, so that the values are infinite for a run that diverged.
    relative = results.each(_relative_gradient)
    growth = results.each(_growth)
    for name in (_DM21, _VR):
        yield Claim(
            f"{name} converges to a neighborhood under every attack (criterion: the final ‖∇F‖² "
            f"is less than {_CONVERGED_FRACTION:g} times the initial one)",
            *(
                Comparison(
                    f"final / initial ‖∇F‖² under {attack}",
                    relative[attack, name],
                    _CONVERGED_FRACTION,
                )
                for attack in _ATTACKS
            ),
        )

    worst = np.min([1 / relative[attack, _NAIVE] for attack in _ATTACKS], axis=0)
    yield Claim(
        f"{_NAIVE} fails to converge under some attack (criterion: under the worst one, the final "
        f"‖∇F‖² is more than {_CONVERGED_FRACTION:g} times the initial one)",
        Comparison("initial / final ‖∇F‖² under the worst attack", worst, 1 / _CONVERGED_FRACTION),
    )

    early = "loss between T/10 and 3T/10"
    for attack in _MAIN_ATTACKS:
        yield Claim(
            f"The loss of {_NAIVE} grows over time under {attack} on heterogeneous data, even with "
            "its best step size (criterion: it is higher in the last fifth of the rounds than "
            "between T/10 and 3T/10)",
            Comparison(f"{early} / final loss", 1 / growth[attack, _NAIVE]),
        )
    yield Claim(
        "The loss of the methods with error feedback and momentum does not grow (criterion: at "
        "most 10 % higher, under SF and ALIE)",
        *(
            Comparison(f"final loss of {name} / {early}, {attack}", growth[attack, name], 1.1)
            for name, attack in product((_DM21, _VR, _SGDM), _MAIN_ATTACKS)
        ),
    )
    yield Claim(
        f"{_DM21} converges to a smaller neighborhood than {_SGDM} (criterion: smaller final "
        "‖∇F‖², geometric mean over the attacks)",
        _compare_methods(results, _DM21, _SGDM),
    )
    yield Claim(
        f"Ours: {_DM21} converges to a smaller neighborhood with top-k than with Rand-k "
        "(criterion: smaller final ‖∇F‖², geometric mean over the attacks)",
        _compare_methods(results, _DM21, f"{_DM21}, Rand-k"),
    )


def _compare_methods(results: StudyResults, method: str, baseline: str) -> Comparison:
    """The ratio of two methods' final ‖∇F‖², as a geometric mean over the attacks."""
    logarithms = results.each(log_final_gradient)
    log_ratios = {
        attack: logarithms[attack, method] - logarithms[attack, baseline] for attack in _ATTACKS
    }
    by_attack = ", ".join(
        f"{attack} {math.exp(log_ratio.mean()):.2f}" for attack, log_ratio in log_ratios.items()
    )
    geometric_means = np.exp(np.mean(list(log_ratios.values()), axis=0))
    return Comparison(f"‖∇F‖² of {method} / {baseline} ({by_attack})", geometric_means)


def batch_claims(results: StudyResults) -> Iterator[Claim]:
    """The claims that compare one sample per round with full gradients."""
    final = results.each(final_gradient)

    def ratio(name: str) -> NDArray[np.float64]:
        return final[name, "b = 1"] / final[name, "all samples"]

    yield Claim(
        "No large batch is needed (criterion: with one sample per round the final ‖∇F‖² is at most "
        "twice that with all samples)",
        *(
            Comparison(f"‖∇F‖² of {name}, b = 1 / all samples", ratio(name), limit=2.0)
            for name in (_DM21, _VR)
        ),
    )
    yield Claim(
        "Ours: momentum enables small batches (criterion: without it, in Byz-EF21-SGD, the final "
        "‖∇F‖² with one sample is more than 10 times that with all samples)",
        Comparison("‖∇F‖² of Byz-EF21-SGD, all samples / b = 1", 1 / ratio("Byz-EF21-SGD"), 0.1),
    )


def redrawn_claims(results: StudyResults) -> Iterator[Claim]:
    """The claims about Byzantine devices that are redrawn in every round."""
    final = results.each(final_gradient)
    lad = "Com-LAD, d = 3"
    combined = "Byz-DM21 + LAD, d = 3"
    stateful = ("Byz-DM21 + LAD, d = 1", combined)

    def increase(name: str, attack: str) -> NDArray[np.float64]:
        return final[name, attack, "redrawn"] / final[name, attack, "fixed"]

    def gain(attack: str, devices: str) -> Comparison:
        ratio = final[combined, attack, devices] / final[lad, attack, devices]
        return Comparison(f"‖∇F‖² of {combined} / {lad}, {attack}, {devices}", ratio)

    for attack in _MAIN_ATTACKS:
        yield Claim(
            "LAD paper: methods that use history suffer if the Byzantine devices are redrawn every "
            f"round, {attack} (criterion: the final ‖∇F‖² of Byz-DM21 + LAD is larger than with "
            "fixed Byzantine devices)",
            *(
                Comparison(f"‖∇F‖² of {name}, fixed / redrawn", 1 / increase(name, attack))
                for name in stateful
            ),
        )
    yield Claim(
        "LAD paper: LAD, which has no state, is not affected (criterion: the final ‖∇F‖² is at "
        "most 25 % larger under either attack)",
        *(
            Comparison(f"‖∇F‖² of {lad}, redrawn / fixed, {attack}", increase(lad, attack), 1.25)
            for attack in _MAIN_ATTACKS
        ),
    )
    yield Claim(
        "Ours: adding a stateful estimator to LAD beats LAD alone, with fixed and with redrawn "
        f"Byzantine devices (criterion: smaller final ‖∇F‖² of {combined} than of {lad})",
        *(
            gain(attack, devices)
            for attack, devices in product(_MAIN_ATTACKS, ("fixed", "redrawn"))
        ),
    )


def root_mean_gradient(run: RunResult) -> float:
    """ε, the root mean square of ‖∇F‖ over all rounds, which the theory bounds."""
    return float(np.sqrt(np.mean(np.square(run.metrics["gradient_norm"][:-1]))))


def rate_claims(results: StudyResults) -> Iterator[Claim]:
    """The claims about the number of rounds T that is needed to reach a given ε."""
    epsilon = results.each(root_mean_gradient)
    for regime in ("λ = 0.1", "λ = 0.00056"):
        reached = {}  # ε by method, of shape (values of T, seeds)
        for name, exponent in _RATE_EXPONENTS.items():
            labels = [f"{name}, {regime}, T = {rounds}" for rounds in _ROUND_COUNTS]
            reached[name] = np.array([epsilon[label] for label in labels])
            slopes = np.array(
                [_fit_exponent(one_seed, _ROUND_COUNTS) for one_seed in reached[name].T]
            )
            what = f"deviation of the fitted slope ({slopes.mean():.2f})"
            yield Claim(
                f"{name} reaches ε in O(ε^{exponent:g}) rounds, {regime} (criterion: the slope of "
                f"log T against log ε is off by less than {_EXPONENT_TOLERANCE:g})",
                Comparison(
                    what, np.abs(slopes - exponent), limit=_EXPONENT_TOLERANCE, reason=_RATE_REASON
                ),
            )

        ratios = reached[_VR] / reached[_DM21]
        trend = ratios[-1] / ratios[-2]
        yield Claim(
            f"{_VR} needs fewer rounds than {_DM21} for small ε, {regime} (criterion: smaller ε at "
            "the largest T, with a larger advantage than at T/2)",
            Comparison(
                f"ε of {_VR} / {_DM21}, T = {_ROUND_COUNTS[-1]}", ratios[-1], reason=_RATE_REASON
            ),
            Comparison(
                f"this ratio / the ratio at T = {_ROUND_COUNTS[-2]}", trend, reason=_RATE_REASON
            ),
        )


def _fit_exponent(x: NDArray[np.float64], y: Sequence[float] | NDArray[np.float64]) -> float:
    """The exponent p of the power law y = c·x^p that fits the points best."""
    return float(linregress(np.log(x), np.log(y)).slope)


def smallest_relative_loss(run: RunResult) -> float:
    """The minimum loss, relative to the initial loss."""
    return min(run.metrics["loss"]) / run.metrics["loss"][0]


def rate(run: RunResult) -> float:
    """The per-round factor F(x_{t+1}) / F(x_t) of a line fitted to log F."""
    return math.exp(_fit_line(run).slope)


def straightness(run: RunResult) -> float:
    """R² of the line fitted to log F."""
    return _fit_line(run).r2


class _LineFit(NamedTuple):
    slope: float
    r2: float
    slope_ratio: float  # the slope of the second half, divided by that of the first half


def _fit_line(run: RunResult) -> _LineFit:
    """Fit a line to log F(x_t), up to the first round in which F is within twice its minimum.

    All fields of the result are NaN if that leaves too few points for a fit.
    """
    losses = np.array(run.metrics["loss"])
    near_minimum = np.flatnonzero(losses <= 2 * losses.min())
    end = int(near_minimum[0]) + 1
    start = end // 10  # skip the warm-up of the momentum
    if end - start < 6:
        return _LineFit(math.nan, math.nan, math.nan)

    rounds = np.array(run.rounds)[start:end]
    log_losses = np.log(losses[start:end])
    middle = len(rounds) // 2
    first = linregress(rounds[:middle], log_losses[:middle])
    second = linregress(rounds[middle:], log_losses[middle:])
    whole = linregress(rounds, log_losses)
    return _LineFit(
        slope=float(whole.slope),
        r2=float(whole.rvalue**2),
        slope_ratio=float(second.slope / first.slope),
    )


def linear_claims(results: StudyResults) -> Iterator[Claim]:
    """The claims about linear convergence under the Polyak-Łojasiewicz condition."""
    r2 = results.each(straightness)
    slope_ratios = results.each(lambda run: _fit_line(run).slope_ratio)
    relative_losses = results.each(smallest_relative_loss)
    for name in (_DM21, _VR):
        yield Claim(
            f"{name} converges linearly at first under the PŁ condition (criterion: log F falls "
            f"along a line with R² above {_MIN_R2:g}, the second half is at least half as steep "
            f"as the first, and F falls below {_TARGET_RELATIVE_LOSS:g} times its initial value)",
            Comparison("1 − R²", 1 - r2[name], 1 - _MIN_R2),
            Comparison(
                "1 − slope of the second half / slope of the first", 1 - slope_ratios[name], 0.5
            ),
            Comparison("minimum loss / initial loss", relative_losses[name], _TARGET_RELATIVE_LOSS),
        )


def variance_claims(results: StudyResults) -> Iterator[Claim]:
    """The claims about the effect of the momentum η and of variance reduction."""
    error = results.each(lambda run: float(run.values("estimate_error", start=0.8).mean()))
    # Both arrays have the shape (momenta, seeds).
    dm21 = np.array([error["IID", _DM21, f"η = {eta:g}"] for eta in _MOMENTA])
    vr = np.array([error["IID", _VR, f"η = {eta:g}"] for eta in _MOMENTA])
    slopes = np.array([_fit_exponent(np.array(_MOMENTA), one_seed) for one_seed in vr.T])
    yield Claim(
        f"On IID data, the estimation error of {_VR} is proportional to η "
        "(criterion: slope of log error against log η above 0.7)",
        Comparison("1 − slope", 1 - slopes, 0.3),
    )
    yield Claim(
        f"At the smallest η, {_MOMENTA[-1]:g}, the error of {_VR} is below that of {_DM21}, whose "
        "momentum lags behind the model",
        Comparison(f"error of {_VR} / {_DM21}", vr[-1] / dm21[-1]),
    )

    final = results.each(final_gradient)
    plain = final["one class per device", _DM21, _ERROR_FLOOR_MOMENTUM]
    reduced = final["one class per device", _VR, _ERROR_FLOOR_MOMENTUM]
    noise_free = final["one class per device", f"{_DM21}, all samples", _ERROR_FLOOR_MOMENTUM]
    yield Claim(
        "Ours: on heterogeneous data the final error is due to heterogeneity, which variance "
        f"reduction does not lower (criterion: at {_ERROR_FLOOR_MOMENTUM} and with one class per "
        "device, the final ‖∇F‖² is at most a third larger than with all samples, and the methods "
        "differ by at most a third)",
        Comparison(
            f"‖∇F‖² of {_DM21}, b = 1 / all samples", plain / noise_free, 4 / 3, _NOISE_REASON
        ),
        Comparison(f"‖∇F‖² of {_VR} / {_DM21}", reduced / plain, 4 / 3),
        Comparison(f"‖∇F‖² of {_DM21} / {_VR}", plain / reduced, 4 / 3),
    )
