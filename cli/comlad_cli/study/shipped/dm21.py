"""The claims of the Byz-DM21 paper, and our own observations, for the dm21*.toml studies.

The paper is by Li, Liu and Yi (AISTATS 2026, arXiv 2603.15144). We have read only its abstract and
its released code, so all criteria are ours. They were fixed before the published seeds were run.

F is the loss, T the number of rounds, η the momentum parameter, and b the batch size. "VR" stands
for variance reduction. The first line of a public measure's docstring appears in the captions of
the report.
"""

import math
from collections.abc import Iterator
from functools import partial
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray
from scipy.stats import linregress

from comlad_cli.study.claims import Comparison
from comlad_cli.study.grid import StudyResults
from comlad_cli.study.run_result import RunResult
from comlad_cli.study.shipped.verdicts import CheckedStatement, Checks, Statement, untestable

_DM21 = "Byz-DM21"
_VR = "Byz-VR-DM21"
_SGDM = "Byz-EF21-SGDM"
# Sign flipping, label flipping, inner product manipulation, and "a little is enough".
_ATTACKS = ("SF", "LF", "IPM", "ALIE")

# Two thirds of the way from the majority class of a9a.t (0.236) to the optimum (0.154).
_MAX_TEST_ERROR = 0.18

# Linear convergence: the minimum R² of the fitted line, and the relative loss to reach.
_MIN_R2 = 0.95
_TARGET_RELATIVE_LOSS = 1e-3

_in_abstract = partial(Statement, paper="Byz-DM21", place="Abstract")

UNTESTABLE = (
    untestable(
        _in_abstract(f"{_VR} progressively eliminates the variance of its estimates"),
        "The abstract gives no schedule for η, and with a constant η the report `dm21-variance` "
        "shows a floor that variance reduction does not lower.",
    ),
    untestable(
        _in_abstract("The results extend to the Polyak-Łojasiewicz condition"),
        "The abstract does not state the result, so `dm21-linear` tests a statement of ours.",
    ),
)


def final_gradient(run: RunResult) -> float:
    """Mean ‖∇F‖² over the last 40 % of the rounds."""
    return float((_final_values(run, "gradient_norm") ** 2).mean())


def _final_values(run: RunResult, metric: str) -> NDArray[np.float64]:
    """The values in the last 40 % of the rounds, which average out noise and oscillations."""
    return run.values(metric, start=0.6)


def _final_loss(run: RunResult) -> float:
    return float(_final_values(run, "loss").mean())


def _test_error(run: RunResult) -> float:
    return 1 - float(_final_values(run, "accuracy").mean())


def claims(results: StudyResults) -> Checks:
    """The claims about training under attack in the authors' setting."""
    errors = results.each(_test_error)
    losses = results.each(_final_loss)

    def errors_of(method: str) -> list[Comparison]:
        return [
            Comparison(f"test error under {attack}", errors[attack, method], _MAX_TEST_ERROR)
            for attack in _ATTACKS
        ]

    criterion = f"a test error below {_MAX_TEST_ERROR} under every attack"
    yield CheckedStatement(
        _in_abstract(
            f"{_DM21} trains with compression despite Byzantine devices",
            criterion=f"{criterion}, with γ below the step size limit",
        ),
        *errors_of(f"{_DM21}, η = 0.05"),
        evidence="Its test error on a9a is at most {largest} under four attacks (optimum: 0.154), "
        "but only after we raised η from the authors' 0.01 to 0.05.",
    )
    yield CheckedStatement(
        _in_abstract(f"{_VR} trains with compression despite Byzantine devices", criterion),
        *errors_of(_VR),
        evidence="With the authors' η = 0.01, its test error is at most {largest}.",
    )
    yield CheckedStatement(
        Statement(
            f"On a9a with γ = 0.5 and η = 0.01, our {_DM21} oscillates, unlike {_VR}",
            criterion=f"{_VR} has less than 0.8 times its loss under every attack",
        ),
        *(
            Comparison(
                f"loss of {_VR} / {_DM21}, {attack}",
                losses[attack, _VR] / losses[attack, _DM21],
                limit=0.8,
            )
            for attack in _ATTACKS
        ),
        evidence=f"{_VR} has at most {{largest}} of its loss under four attacks.",
    )
    yield CheckedStatement(
        Statement(f"{_SGDM} trains on a9a with γ = 0.5 and η = 0.01", criterion),
        *errors_of(_SGDM),
        evidence="Its test error is at most {largest}.",
    )


def step_limit_claims(results: StudyResults) -> Checks:
    """Our explanation of the oscillation, tested on both sides of the step size limit."""
    losses = results.each(_final_loss)

    def compare_with_unstable(setting: str) -> Iterator[Comparison]:
        for momentum in ("η = 0.02", "η = 0.08"):
            stable = f"{momentum}, {setting}"
            unstable = f"{momentum}, 1.5 × limit"
            ratio = losses[stable] / losses[unstable]
            yield Comparison(f"loss at {stable} / at {unstable}", ratio, limit=0.9)

    criterion = "the loss is at least 10 % lower for both values of η"
    yield CheckedStatement(
        Statement(f"{_DM21} has the step size limit γL < η(2 − η)/(1 − η)² for small η", criterion),
        *compare_with_unstable("0.5 × limit"),
        evidence="Without attacks or compression, the loss at half of the limit is {0} of that at "
        "1.5 times the limit for η = 0.02, and {1} for η = 0.08.",
    )
    yield CheckedStatement(
        Statement("Variance reduction raises the step size limit", criterion),
        *compare_with_unstable("1.5 × limit, VR"),
        evidence="At 1.5 times the limit, it lowers the loss to {0} and {1} of that of Byz-DM21.",
    )


def neighborhood_claims(results: StudyResults) -> Checks:
    """The claims about the error that remains after convergence."""
    final = results.each(final_gradient)
    yield CheckedStatement(
        _in_abstract(
            f"{_DM21} converges to a smaller neighborhood",
            criterion=f"less than 0.8 times the ‖∇F‖² of {_SGDM}, at equal γ and η",
        ),
        Comparison(f"‖∇F‖² of {_DM21} / {_SGDM}", final[_DM21] / final[_SGDM], limit=0.8),
        evidence=f"The abstract names no baseline; at equal γ and η, the final ‖∇F‖² is {{0}} of "
        f"that of {_SGDM}.",
    )

    halved = f"{_SGDM}, η/2"
    yield CheckedStatement(
        Statement(
            f"A single momentum with η/2 matches the neighborhood of {_DM21}",
            criterion="at most 15 % larger",
        ),
        Comparison(f"‖∇F‖² of {halved} / {_DM21}", final[halved] / final[_DM21], limit=1.15),
        evidence=f"Its final ‖∇F‖² is {{0}} times that of {_DM21}.",
    )


def batch_claims(results: StudyResults) -> Checks:
    """The claims that compare one sample per round with a large batch."""
    errors = results.each(_test_error)

    def penalty(method: str) -> NDArray[np.float64]:
        return errors["b = 1", method] - errors["b = 64", method]

    yield CheckedStatement(
        _in_abstract(
            "Neither method needs a large batch",
            criterion="the test error at b = 1 exceeds that at b = 64 by less than 0.01",
        ),
        *(
            Comparison(f"test error of {method}, b = 1 − b = 64", penalty(method), limit=0.01)
            for method in (_DM21, _VR)
        ),
        evidence=f"One sample instead of 64 changes the test error by {{0}} for {_DM21}, and by "
        f"{{1}} for {_VR}.",
    )
    yield CheckedStatement(
        Statement(
            "Without momentum, one sample per round is not enough at γ = 0.5",
            criterion="the test error at b = 64 is lower by more than 0.01",
        ),
        Comparison("test error of Byz-EF21, b = 64 − b = 1", -penalty("Byz-EF21"), limit=-0.01),
        evidence="The test error of Byz-EF21 with 64 samples minus that with one sample is {0}.",
    )


def variance_claims(results: StudyResults) -> Checks:
    """The claims about the effect of the momentum η and of variance reduction."""
    errors = results.each(lambda run: float(_final_values(run, "estimate_error").mean()))
    earlier = results.each(lambda run: float(run.values("estimate_error", 0.3, 0.6).mean()))
    large = "η = 0.16"
    small = "η = 0.04"

    yield CheckedStatement(
        Statement(
            f"The estimation error of {_VR} is about proportional to η",
            criterion="a quarter of η leaves less than 0.4 of it",
        ),
        Comparison(f"error at {small} / at {large}", errors[_VR, small] / errors[_VR, large], 0.4),
        evidence="A quarter of η leaves {0} of the estimation error.",
    )
    yield CheckedStatement(
        Statement(
            f"With a constant η, the estimation error of {_VR} has a floor",
            criterion="it falls by less than a third after 30 % of the rounds",
        ),
        Comparison(
            f"earlier / final error, {large}", earlier[_VR, large] / errors[_VR, large], 1.5
        ),
        evidence="From 30 % to 60 % of the rounds, it is {0} times as large as in the last 40 %.",
    )
    yield CheckedStatement(
        Statement(
            f"Far below the step size limit, {_DM21} estimates the gradients as well as {_VR}",
            criterion="an error at most 15 % larger",
        ),
        *(
            Comparison(
                f"error of {_DM21} / {_VR}, {eta}", errors[_DM21, eta] / errors[_VR, eta], 1.15
            )
            for eta in (large, small)
        ),
        evidence="Its estimation error is at most {largest} times as large.",
    )


def linear_claims(results: StudyResults) -> Checks:
    """Our observation of linear convergence under the Polyak-Łojasiewicz condition."""
    r2 = results.each(straightness)
    losses = results.each(smallest_relative_loss)
    methods = (_DM21, _VR)
    yield CheckedStatement(
        Statement(
            "Both methods converge linearly at first under the Polyak-Łojasiewicz condition",
            criterion=f"log F falls along a line with R² above {_MIN_R2:g}, and F falls below "
            f"{_TARGET_RELATIVE_LOSS:g} times its initial value",
        ),
        *(Comparison(f"1 − R² of {name}", 1 - r2[name], 1 - _MIN_R2) for name in methods),
        *(
            Comparison(f"relative loss of {name}", losses[name], _TARGET_RELATIVE_LOSS)
            for name in methods
        ),
        evidence=f"F falls to {{2}} and {{3}} of its initial value for {_DM21} and {_VR}, and "
        "a line fitted to log F has 1 − R² = {0} and {1}.",
    )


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


def _fit_line(run: RunResult) -> _LineFit:
    """Fit a line to log F(x_t), up to the first round in which F is within twice its minimum.

    All fields of the result are NaN if that leaves too few points for a fit.
    """
    losses = np.array(run.metrics["loss"])
    near_minimum = np.flatnonzero(losses <= 2 * losses.min())
    end = int(near_minimum[0]) + 1
    start = end // 10  # skip the warm-up of the momentum
    if end - start < 6:
        return _LineFit(math.nan, math.nan)

    line = linregress(run.rounds[start:end], np.log(losses[start:end]))
    return _LineFit(slope=float(line.slope), r2=float(line.rvalue**2))
