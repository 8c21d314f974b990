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
from itertools import pairwise
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from scipy.optimize import brentq

from comlad.system.files import to_csv, write_file
from comlad_lab.output.figures import COLORS, StyledFigure, drawing
from comlad_lab.output.tables import Table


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


class Fact(NamedTuple):
    """A claim that is checked without training."""

    claim: str
    holds: bool
    measured: str


@dataclass(frozen=True, slots=True)
class TheoryFigure:
    """A plot of the error term (33) over one parameter, with the paper's claims about it."""

    key: str  # "fig2" or "fig3"
    title: str
    setting: str
    axis: str  # the label of the x axis
    variable: str  # the field of `Bounds` that varies
    bounds: Sequence[Bounds]
    shown: Sequence[float]  # the x values that are marked with a dot
    facts: Sequence[Fact]
    remarks: Sequence[str]


def fig2() -> TheoryFigure:
    """Figure 2: the error term for δ from 0 to 5."""
    bounds = [replace(_PAPER_SETTING, delta=step / 20) for step in range(101)]
    errors = {bound.delta: bound.error_order() for bound in reversed(bounds)}
    falls = _decrease_fact(
        "The error term falls as δ falls", symbol="δ", errors=errors, quoted=(5, 0.5, 0)
    )
    largest_delta = brentq(lambda delta: replace(_PAPER_SETTING, delta=delta).margin, 0, 1)
    return TheoryFigure(
        key="fig2",
        title="The error term grows with the strength of compression",
        setting="(33) with N = 100, H = 65, κ = 1.5, β = 1, d = 5 and the constant factor 1",
        axis="δ of the compressor (Definition 2)",
        variable="delta",
        bounds=bounds,
        shown=[0, 0.5, 1, 2, 3, 4, 5],
        facts=[falls, _communication_fact()],
        remarks=[
            "The bound with the leading term (33) requires √(κ κ2) < 1/N. With d = 5 this holds "
            f"only for δ below {largest_delta:.3g}. For larger δ there is no guarantee, which does "
            "not mean that training fails."
        ],
    )


def fig3() -> TheoryFigure:
    """Figure 3: the error term for d from 1 to N."""
    bounds = [replace(_PAPER_SETTING, delta=0.5, load=load) for load in _LOADS]
    errors: dict[float, float] = {bound.load: bound.error_order() for bound in bounds}
    falls = _decrease_fact(
        "The error term falls as d grows", symbol="d", errors=errors, quoted=(1, 20, 100)
    )
    feasible_count = sum(bound.applies for bound in bounds)
    return TheoryFigure(
        key="fig3",
        title="The error term falls with redundancy",
        setting="(33) with N = 100, H = 65, κ = 1.5, β = 1, δ = 0.5 and the constant factor 1",
        axis="d (gradients per device)",
        variable="load",
        bounds=bounds,
        shown=[1, 5, 10, 20, 50, 100],
        facts=[falls, *_facts_without_compression()],
        remarks=[
            "The bound with the leading term (33) requires √(κ κ2) < 1/N. This holds for "
            f"{feasible_count} of the 100 points of the figure: even at d = 100, √(κ κ2) = "
            f"{_sqrt_kappa_kappa2(bounds[-1]):.4f} and 1/N = {1 / _PAPER_SETTING.devices:g}. "
            "The other points have no guarantee, which does not mean that training fails.",
            "With δ > 0 the error term does not vanish at d = N. Its 1/√d decay is only a "
            "property of the bound: the exact compression error, "
            "δ(‖µ‖² + (N − d)/(d(N − 1)) V), is at least δ‖µ‖² for every d.",
        ],
    )


def rows(figure: TheoryFigure) -> list[Mapping[str, Any]]:
    """The rows of results.csv, one per point of the figure."""
    return [
        {
            figure.variable: getattr(bound, figure.variable),
            "kappa1": bound.constants[0],
            "kappa2": bound.constants[1],
            "error": bound.error_order(),
            "sqrt_kappa_kappa2": _sqrt_kappa_kappa2(bound),
            "theorem_applies": bound.applies,
        }
        for bound in figure.bounds
    ]


def write_theory(figure: TheoryFigure, out: Path, is_quiet: bool) -> dict[str, Any]:
    """Write a figure's plot, numbers and report to `out`, and return its claims as JSON."""
    title = f"Figure {figure.key.removeprefix('fig')}: {figure.title}"
    formula = f"Formula {figure.setting}."
    write_file(out / "results.csv", to_csv(rows(figure)))

    plot = _draw(figure)
    plot.add_heading(title, formula)
    plot.save_reproducibly(out / "curves.png")

    claims = [
        [fact.claim, "yes" if fact.holds else "**no**", fact.measured] for fact in figure.facts
    ]
    holding = [fact for fact in figure.facts if fact.holds]
    blocks = [
        f"# {title}",
        formula,
        f"{len(holding)} of {len(claims)} claims hold.",
        Table(["claim", "holds", "measured"], claims, text_columns=3).to_markdown(),
        f"![{figure.title}](curves.png)",
        *figure.remarks,
    ]
    write_file(out / f"{figure.key}.md", "\n\n".join(blocks) + "\n")

    if not is_quiet:
        for fact in figure.facts:
            print(f"{'holds' if fact.holds else 'FAILS'}  {fact.claim}")
    return {"figure": figure.key, "claims": [fact._asdict() for fact in figure.facts]}


def _draw(figure: TheoryFigure) -> StyledFigure:
    values = np.array([getattr(bound, figure.variable) for bound in figure.bounds], float)
    errors = np.array([bound.error_order() for bound in figure.bounds])
    marked = np.isin(values, figure.shown)
    color = COLORS[3]
    is_rising = errors[-1] > errors[0]
    offset = (5, -13) if is_rising else (5, 5)  # labels on the concave side

    with drawing(7.2, 3.8) as plot:
        axes = plot.add_subplot(xlabel=figure.axis, ylabel="error term (33), κ₁√κ / √κ₂")
        axes.plot(values, errors, "o-", color=color, markevery=marked, clip_on=False)
        for value, error in zip(values[marked], errors[marked], strict=True):
            axes.annotate(
                f"{error:.0f}",
                (value, error),
                xytext=offset,
                textcoords="offset points",
                color=color,
            )
        axes.set(xlim=(0, max(values)), ylim=(0, None))
    return plot


def _decrease_fact(
    claim: str, symbol: str, errors: Mapping[float, float], quoted: Sequence[float]
) -> Fact:
    """Check that the errors decrease in their given order, and quote them at some points."""
    holds = _decreases(errors.values())
    points = ", ".join(f"{errors[point]:.4g} at {symbol} = {point:g}" for point in quoted)
    return Fact(claim, holds, f"{points}; monotone: {'yes' if holds else 'no'}")


def _communication_fact() -> Fact:
    """Check that the bits per vector grow as δ falls.

    Rand-k keeps Q̂ of the Q coordinates of a vector, and has δ = Q/Q̂ − 1.
    """
    bits = {kept: 32 * kept + math.log2(math.comb(100, kept)) for kept in (100, 50, 25, 20)}
    points = [f"{count:.0f} bits at δ = {100 / kept - 1:g}" for kept, count in bits.items()]
    return Fact(
        "The communication overhead grows as δ falls (criterion: bits of Rand-k, δ = Q/Q̂ − 1)",
        holds=_decreases(bits.values()),
        measured=f"Q = 100, float32 values, entropy of the indices: {', '.join(points)}",
    )


def _facts_without_compression() -> Iterator[Fact]:
    errors = {load: replace(_PAPER_SETTING, load=load).simplified_error() for load in _LOADS}
    useful_loads = [
        load for load, error in errors.items() if error < _PAPER_SETTING.baseline_error()
    ]
    yield Fact(
        "Without compression the error of LAD, (35), is below that of robust aggregation without "
        "redundancy, (36), for d ≥ 3",
        useful_loads == list(range(3, 101)),
        f"(35) < (36) from d = {useful_loads[0]}; the formula gives d ≥ "
        f"{_PAPER_SETTING.smallest_useful_load():.4g}",
    )
    yield Fact(
        "Without compression the error of LAD, (35), falls as d grows and vanishes at d = N",
        _decreases(errors.values()) and errors[100] == 0,
        f"{errors[1]:.4g} at d = 1, {errors[20]:.4g} at d = 20, {errors[100]:g} at d = 100",
    )


def _sqrt_kappa_kappa2(bound: Bounds) -> float:
    """√(κ κ2)."""
    return 1 / bound.devices - bound.margin


def _decreases(values: Iterable[float]) -> bool:
    return all(first > second for first, second in pairwise(values))
