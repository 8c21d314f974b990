"""The convergence bounds of LAD and Com-LAD (LAD, Section VI), and their plots, Figures 2 and 3.

The paper is by Li, Allouah, Guerraoui, Skoglund and Xiao (arXiv 2603.28780). Numbers in
parentheses, such as (33), refer to its equations.

As in the paper, (32) and (34) refer to the sum F of the N subset losses, while (35) and (36) refer
to their mean. Divide (32) or (34) by N² to compare them.

The paper prints a factor of 8 in ξ3 and ξ4, (30) and (31), where Theorem 1 gives 4. This does not
affect the figures, which use only κ1 and κ2.
"""

import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import combinations, pairwise, permutations, product
from typing import Any

import numpy as np
from numpy.typing import NDArray
from scipy.optimize import brentq

from comlad.errors import join_with_and
from comlad_cli.output.figures import COLORS, StyledFigure, drawing
from comlad_cli.study.shipped.calculation import Calculation
from comlad_cli.study.shipped.verdicts import PaperFinding, Statement, calculated, untestable


@dataclass(frozen=True, slots=True)
class Bounds:
    """The bounds of Theorem 1 (Com-LAD). For δ = 0, it reduces to Theorem 2 (LAD)."""

    devices: int  # N, the number of devices and also of data subsets
    honest: int  # H, the number of honest devices
    load: int  # d, the number of subsets per device
    kappa: float  # κ, the robustness coefficient of the aggregator (Definition 1)
    beta: float = 1.0  # β, the bound on heterogeneity (Assumption 2)
    delta: float = 0.0  # δ, the compressor's variance bound (Definition 2); 0 for LAD

    @property
    def constants(self) -> tuple[float, float]:
        """κ1 and κ2, from (21) and (22)."""
        n = self.devices
        h = self.honest
        d = self.load
        compression = (1 / h + 1) * 4 * self.delta / d
        kappa1 = n * self.beta**2 * compression + 4 * self.beta**2 * (n - d) * n / (d * h * (n - 1))
        kappa2 = (compression + 4 * coverage_imbalance(n, h, d)) / n
        return kappa1, kappa2

    @property
    def margin(self) -> float:
        """1/N − √(κ κ2), which the theorem requires to be positive."""
        _, kappa2 = self.constants
        return 1 / self.devices - math.sqrt(self.kappa * kappa2)

    @property
    def applies(self) -> bool:
        """True if the condition of the theorem holds."""
        return self.margin > 0

    def error_order(self) -> float:
        """κ1 √κ / √κ2, the order of the error in (33), which Figs. 2 and 3 plot.

        The value is twice the numerator of (32) as the step size γ approaches 0. It lacks the
        denominator 1/N − √(κ κ2), so it is finite even where the theorem does not apply. Without
        compression, it is 0 at d = N.
        """
        kappa1, kappa2 = self.constants
        return kappa1 * math.sqrt(self.kappa / kappa2) if kappa2 else 0.0

    def simplified_error(self) -> float:
        """The error of LAD for large N, (35): β² √(κ (N − d) N / (d H (N − H))).

        The paper's typesetting leaves open whether the root covers only κ or the whole fraction.
        Only the whole fraction reproduces the paper's threshold for d. The formula assumes that
        there is at least one Byzantine device, and no compression.
        """
        n = self.devices
        h = self.honest
        d = self.load
        ratio = self.kappa * (n - d) * n / (d * h * (n - h))
        return self.beta**2 * math.sqrt(ratio)

    def baseline_error(self) -> float:
        """The error of robust aggregation without redundancy, (36): β² κ."""
        return self.beta**2 * self.kappa

    def smallest_useful_load(self) -> float:
        """The load d above which LAD's error (35) is below the baseline's (36).

        It equals N² / (κ H (N − H) + N).
        """
        n = self.devices
        h = self.honest
        return n**2 / (self.kappa * h * (n - h) + n)


def coverage_imbalance(devices: int, honest: int, load: int) -> float:
    """Return how unevenly the honest devices cover the data subsets, on average (Lemma 1).

    Let Ŝ be the N×N task matrix, whose rows mark the d subsets of each task, and let the vector h
    select H of its rows at random. Then the imbalance is

    E‖(1/(dH)) h Ŝ − (1/N) 1‖² = (N−H)(N−d) / (dH(N−1)N).
    """
    n = devices
    h = honest
    d = load
    return (n - h) * (n - d) / (d * h * (n - 1) * n)


_PAPER_SETTING = Bounds(devices=100, honest=65, load=5, kappa=1.5, beta=1.0, delta=0.0)
_LOADS = range(1, _PAPER_SETTING.devices + 1)
# The lemmas are checked by enumeration, which needs a small setting.
_SMALL_SETTING = Bounds(devices=5, honest=3, load=2, kappa=1.0)
_ROUNDING = 1e-12

UNTESTABLE = (
    untestable(
        Statement(
            "The aggregation error and the honest mean have the stated upper bounds",
            paper="LAD",
            place="Lemmas 3 and 4",
        ),
        "Runs could refute these bounds but not confirm them; we attempted neither, and did not "
        "check the proofs.",
    ),
    untestable(
        Statement(
            "Com-LAD and LAD converge to the stated error terms",
            paper="LAD",
            place="Theorems 1 and 2",
        ),
        "These are upper bounds too, and the paper's own problem violates Assumption 2, because "
        "its gradients differ without limit as x grows.",
    ),
)


def fig2() -> Calculation:
    """Figure 2: the error term for δ from 0 to 5."""
    bounds = [replace(_PAPER_SETTING, delta=step / 20) for step in range(101)]
    errors = {bound.delta: bound.error_order() for bound in reversed(bounds)}
    falls = Statement("The error term falls as δ falls", paper="LAD", place="Fig. 2")
    more_robust = Statement("The error term falls as κ falls", paper="LAD", place="Sec. VI")
    by_kappa = {
        kappa: replace(_PAPER_SETTING, kappa=kappa).error_order() for kappa in (6, 3, 1.5, 1, 0.5)
    }
    return Calculation(
        name="fig2",
        title="Figure 2: the error term grows with the strength of compression",
        setting="Formula (33) with N = 100, H = 65, κ = 1.5, β = 1, d = 5 and the constant 1.",
        findings=[
            _check_decrease(falls, symbol="δ", errors=errors, quoted=(5, 0.5, 0)),
            _check_communication(),
            _check_decrease(more_robust, symbol="κ", errors=by_kappa, quoted=(6, 1.5, 0.5)),
        ],
        rows=[{"delta": bound.delta, **_row(bound)} for bound in bounds],
        draw=partial(
            _draw,
            errors,
            label="δ of the compressor (Definition 2)",
            marked=(0, 0.5, 1, 2, 3, 4, 5),
        ),
        remarks=[
            "The bound with the leading term (33) requires √(κ κ2) < 1/N. With d = 5 this holds "
            f"only for δ below {_largest_delta():.3g}. For larger δ there is no guarantee, which "
            "does not mean that training fails."
        ],
    )


def fig3() -> Calculation:
    """Figure 3: the error term for d from 1 to N, and the other results about redundancy."""
    bounds = [replace(_PAPER_SETTING, delta=0.5, load=load) for load in _LOADS]
    errors: dict[float, float] = {bound.load: bound.error_order() for bound in bounds}
    falls = Statement("The error term falls as d grows", paper="LAD", place="Fig. 3")
    return Calculation(
        name="fig3",
        title="Figure 3: the error term falls with redundancy",
        setting="Formula (33) with N = 100, H = 65, κ = 1.5, β = 1, δ = 0.5 and the constant 1.",
        findings=[
            _check_decrease(falls, symbol="d", errors=errors, quoted=(1, 20, 100)),
            *_check_errors_without_compression(),
            _check_cyclic_matrix(_SMALL_SETTING),
            _check_coded_variance(_SMALL_SETTING),
            _check_condition(bounds),
        ],
        rows=[{"load": bound.load, **_row(bound)} for bound in bounds],
        draw=partial(
            _draw, errors, label="d (gradients per device)", marked=(1, 5, 10, 20, 50, 100)
        ),
        remarks=[
            "Where its condition fails, the theorem gives no guarantee, which does not mean that "
            "training fails. With δ > 0, the error term does not vanish at d = N."
        ],
    )


def _row(bound: Bounds) -> Mapping[str, Any]:
    """The columns of results.csv for one point of a figure."""
    kappa1, kappa2 = bound.constants
    return {
        "kappa1": kappa1,
        "kappa2": kappa2,
        "error": bound.error_order(),
        "sqrt_kappa_kappa2": _sqrt_kappa_kappa2(bound),
        "theorem_applies": bound.applies,
    }


def _draw(errors: Mapping[float, float], label: str, marked: Sequence[float]) -> StyledFigure:
    """Plot the error term over a parameter, and print its value at the marked points."""
    points = sorted(errors)
    color = COLORS[3]
    is_rising = errors[points[-1]] > errors[points[0]]
    offset = (5, -13) if is_rising else (5, 5)  # labels on the concave side

    with drawing(7.2, 3.8) as plot:
        axes = plot.add_subplot(xlabel=label, ylabel="error term (33), κ₁√κ / √κ₂")
        axes.plot(
            points,
            [errors[point] for point in points],
            "o-",
            color=color,
            markevery=[point in marked for point in points],
            clip_on=False,
        )
        for point in marked:
            axes.annotate(
                f"{errors[point]:.0f}",
                (point, errors[point]),
                xytext=offset,
                textcoords="offset points",
                color=color,
            )
        axes.set(xlim=(0, points[-1]), ylim=(0, None))
    return plot


def _check_decrease(
    statement: Statement, symbol: str, errors: Mapping[float, float], quoted: Sequence[float]
) -> PaperFinding:
    """Check that the errors decrease in their given order, and quote them at some points."""
    points = [f"{errors[point]:.0f} at {symbol} = {point:g}" for point in quoted]
    evidence = f"Formula (33) gives {join_with_and(points)}."
    return calculated(statement, _decreases(errors.values()), evidence)


def _check_communication() -> PaperFinding:
    """Check that the bits per vector grow as δ falls.

    Rand-k keeps Q̂ of the Q coordinates of a vector, and has δ = Q/Q̂ − 1.
    """
    statement = Statement(
        "The communication overhead grows as δ falls",
        criterion="the bits of Rand-k for float32 values and the entropy of the indices",
        paper="LAD",
        place="Sec. VI",
    )
    bits = {kept: 32 * kept + math.log2(math.comb(100, kept)) for kept in (100, 50, 20)}
    points = [f"{count:.0f} bits at δ = {100 / kept - 1:g}" for kept, count in bits.items()]
    evidence = f"For Q = 100, Rand-k needs {join_with_and(points)}."
    return calculated(statement, _decreases(bits.values()), evidence)


def _check_errors_without_compression() -> Iterator[PaperFinding]:
    errors = {load: replace(_PAPER_SETTING, load=load).simplified_error() for load in _LOADS}
    baseline = _PAPER_SETTING.baseline_error()
    useful_loads = [load for load, error in errors.items() if error < baseline]
    yield calculated(
        Statement(
            "LAD's error term is below that of robust aggregation alone for d ≥ 3",
            paper="LAD",
            place="Sec. VI",
        ),
        holds=useful_loads == list(range(3, 101)),
        evidence="For N = 100, H = 65, κ = 1.5 and both hidden constants 1, formula (35) is below "
        f"(36) for d ≥ {_PAPER_SETTING.smallest_useful_load():.3g}.",
    )
    yield calculated(
        Statement(
            "LAD's error term falls as d grows, and vanishes at d = N", paper="LAD", place="Sec. VI"
        ),
        holds=_decreases(errors.values()) and errors[100] == 0,
        evidence=f"Formula (35) gives {errors[1]:.3g} at d = 1, {errors[20]:.3g} at d = 20 and "
        f"{errors[100]:g} at d = 100.",
    )


def _check_condition(figure_3: Sequence[Bounds]) -> PaperFinding:
    """Check where the paper's examples satisfy the condition of its theorems."""
    feasible_count = sum(bound.applies for bound in figure_3)
    smallest_load = min(load for load in _LOADS if replace(_PAPER_SETTING, load=load).applies)
    return calculated(
        Statement("Most of LAD's examples violate its theorems' condition √(κ κ2) < 1/N"),
        holds=feasible_count == 0 and smallest_load > 3,
        evidence=f"It holds for {feasible_count} of the {len(figure_3)} points of Figure 3, in "
        f"Figure 2 only for δ < {_largest_delta():.2g}, and without compression only from "
        f"d = {smallest_load}, whereas the paper's example has d = 3.",
    )


def _largest_delta() -> float:
    """The largest δ for which Theorem 1 applies in the setting of Figure 2."""
    return float(brentq(lambda delta: replace(_PAPER_SETTING, delta=delta).margin, 0, 1))


def _check_cyclic_matrix(setting: Bounds) -> PaperFinding:
    """Compare the cyclic task matrix with every matrix that has d ones per row."""
    n = setting.devices
    possible_rows = [np.isin(range(n), ones) for ones in combinations(range(n), setting.load)]
    matrices = np.array(list(product(possible_rows, repeat=n)), float)

    smallest = _imbalances(matrices, setting).min()
    (cyclic,) = _imbalances(_cyclic_matrix(setting)[np.newaxis], setting)
    formula = coverage_imbalance(n, setting.honest, setting.load)
    return calculated(
        Statement(
            "The cyclic task matrix covers the subsets most evenly, with the imbalance (17)",
            paper="LAD",
            place="Lemma 1, Corollary 1",
        ),
        holds=bool(max(abs(cyclic - smallest), abs(cyclic - formula)) < _ROUNDING),
        evidence=f"For N = {n}, H = {setting.honest} and d = {setting.load}, its imbalance is "
        f"{cyclic:.4f}, the best of all {len(matrices):,} matrices has {smallest:.4f}, and the "
        f"formula gives {formula:.4f}.",
    )


def _imbalances(matrices: NDArray[np.float64], setting: Bounds) -> NDArray[np.float64]:
    """The expectation of Lemma 1 for each task matrix; `matrices` has the shape (count, N, N)."""
    n = setting.devices
    squared_deviations = []
    for honest in combinations(range(n), setting.honest):
        coverage = matrices[:, honest].mean(axis=1) / setting.load
        squared_deviations.append(((coverage - 1 / n) ** 2).sum(axis=1))
    return np.asarray(np.mean(squared_deviations, axis=0))


def _check_coded_variance(setting: Bounds) -> PaperFinding:
    """Compute the variance of a coded gradient over all tasks and permutations."""
    n = setting.devices
    d = setting.load
    gradients = np.random.default_rng(0).normal(size=(n, 3))
    gradients -= gradients.mean(axis=0)
    heterogeneity = (gradients**2).sum(axis=1).mean()  # β²

    tasks = _cyclic_matrix(setting)
    coded = np.array([tasks @ gradients[list(order)] / d for order in permutations(range(n))])
    variance = (coded**2).sum(axis=2).mean() / heterogeneity
    bound = (n - d) / (d * (n - 1))
    return calculated(
        Statement(
            "Coding lowers the variance of an honest update to at most (N − d) β² / (d (N − 1))",
            paper="LAD",
            place="Lemma 2, Remark 1",
        ),
        holds=bool(variance <= bound + _ROUNDING),
        evidence=f"For N = {n} and d = {d}, the variance over all assignments is "
        f"{variance:.4f} β², and the bound is {bound:.4f} β².",
    )


def _cyclic_matrix(setting: Bounds) -> NDArray[np.float64]:
    """Ŝ, of shape (N, N): row i marks the d subsets of task i."""
    first_row = np.arange(setting.devices) < setting.load
    return np.array([np.roll(first_row, shift) for shift in range(setting.devices)], float)


def _sqrt_kappa_kappa2(bound: Bounds) -> float:
    """√(κ κ2)."""
    return 1 / bound.devices - bound.margin


def _decreases(values: Iterable[float]) -> bool:
    return all(first > second for first, second in pairwise(values))
