"""The LAD paper's claims about Figures 4 to 6. Where it gives no criterion, we state our own."""

from collections.abc import Iterator, Mapping, Sequence
from itertools import pairwise

import numpy as np
from numpy.typing import NDArray

from comlad.coding import CODINGS
from comlad_lab.study import Claim, Comparison, RunResult, StudyResults

# Figure 4.
_LOADS = [f"LAD-CWTM, d = {load}" for load in (5, 10, 20)]
_LOADS_NNM = [f"LAD-CWTM-NNM, d = {load}" for load in (5, 10, 20)]
_OTHERS = ["CWTM", "CWTM-NNM", *_LOADS, *_LOADS_NNM]
_TOO_FEW = (
    "Derived: trimming 10 of 100 values at each end keeps 10 of the 20 Byzantine values. Even at "
    "d = N, where every honest vector is the true mean, the result is (70 − 2·10)/80 = 0.625 times "
    "the true mean."
)
_UNDERWEIGHTED = (
    "Measured at initialization: with d = 1, the 20 largest gradients account for about two "
    "thirds of the sum of squared norms. Compared with the mean, NNM gives them less than half "
    "the weight, and all other gradients 1.25 times the weight."
)

# Figure 5.
_LOW = "σ_H = 0"
_HIGH = "σ_H = 0.1"
_RULES = ("CWTM", "CWTM-NNM")
_ALREADY_DIFFERENT = (
    "Derived: the subsets differ at σ_H = 0 too, since each has its own model x̂_k. σ_H = 0.1 only "
    "scales the labels of subset k by √(1 + k/10), 1.05 to 3.3."
)

# Figure 6.
_VA = "Com-VA"
_TGN = "Com-TGN"
_CWTM = "Com-CWTM"
_NNM = "Com-CWTM-NNM"
_LAD = "Com-LAD-CWTM"
_LAD_NNM = "Com-LAD-CWTM-NNM"
_SELECTIVE = (
    "Measured at initialization: with d = 1, NNM and TGN suppress honest devices with large "
    "gradients. TGN drops about half of the honest gradients that are among the 20 largest."
)
_ZEROS = (
    "Derived: with 30 of 100 coordinates sent, a coordinate has about 30 values and 70 zeros, so "
    "trimming 10 at each end removes most of the values sent. Measured at initialization: the "
    "expected step of Com-CWTM is a smaller multiple of the true mean than that of Com-VA."
)


def fig4_claims(results: StudyResults) -> Iterator[Claim]:
    """The claims about LAD without compression, compared with robust aggregation and DRACO."""
    losses = Losses(results)
    below = losses.below
    yield Claim("The attack increases the loss of VA", below("no attack", "VA"))
    yield _mean_is_worst(
        losses,
        mean="VA",
        others=[*_OTHERS, "DRACO"],
        attackers=20,
        reasons={"CWTM": _TOO_FEW, "CWTM-NNM": _UNDERWEIGHTED},
    )

    yield Claim("LAD-CWTM has a lower loss than CWTM", *(below(name, "CWTM") for name in _LOADS))
    yield Claim(
        "The loss of LAD-CWTM falls as d grows",
        *(below(larger, smaller) for smaller, larger in pairwise(_LOADS)),
    )
    yield Claim(
        "LAD-CWTM-NNM has a lower loss than CWTM-NNM",
        *(below(name, "CWTM-NNM") for name in _LOADS_NNM),
    )
    yield Claim(
        "LAD-CWTM-NNM has a lower loss than LAD-CWTM",
        *(below(nnm, plain) for nnm, plain in zip(_LOADS_NNM, _LOADS, strict=True)),
    )

    yield Claim(
        "DRACO has the lowest loss of all methods",
        *(below("DRACO", name) for name in ["VA", *_OTHERS]),
    )
    yield Claim(
        "DRACO removes the attack completely (criterion: its loss matches the no-attack loss "
        "to a relative error below 10⁻⁶)",
        losses.same("DRACO", "no attack", tolerance=1e-6),
    )
    for name, variant, reason in (
        ("LAD-CWTM-NNM, d = 20", "NNM", ""),
        ("LAD-CWTM, d = 20", "without NNM", _TOO_FEW),
    ):
        yield Claim(
            f"LAD with d = 20 and {variant} is very close to DRACO (criterion: at least 90 % of "
            "DRACO's loss reduction)",
            losses.missing_decrease(name, "DRACO", part=0.1, reason=reason),
        )
    yield Claim(
        "A device computes 41 gradients with DRACO and half as many with LAD at d = 20 (criterion: "
        "45 to 55 % of them)",
        Comparison("|d of LAD / d of DRACO − 0.5|", _load_difference(results), limit=0.05),
    )


def fig5_claims(results: StudyResults) -> Iterator[Claim]:
    """The claims about LAD's advantage at two levels of heterogeneity."""
    losses = Losses(results)

    def ratio(rule: str, heterogeneity: str) -> NDArray[np.float64]:
        return losses.final[heterogeneity, f"LAD-{rule}"] / losses.final[heterogeneity, rule]

    def difference(rule: str, heterogeneity: str) -> NDArray[np.float64]:
        return losses.final[heterogeneity, rule] - losses.final[heterogeneity, f"LAD-{rule}"]

    def by_ratio(rule: str) -> Comparison:
        what = f"LAD-{rule} / {rule} at 0.1, divided by its value at 0"
        return Comparison(what, ratio(rule, _HIGH) / ratio(rule, _LOW), reason=_ALREADY_DIFFERENT)

    def by_difference(rule: str) -> Comparison:
        what = f"({rule} − LAD-{rule}) at 0 minus its value at 0.1, over the initial loss"
        change = difference(rule, _LOW) - difference(rule, _HIGH)
        return Comparison(what, change / losses.initial[_HIGH, rule], limit=0.0)

    for heterogeneity in (_LOW, _HIGH):
        yield Claim(
            f"LAD has a lower loss than the same aggregator without redundancy at {heterogeneity}",
            *(Comparison(f"LAD-{rule} / {rule}", ratio(rule, heterogeneity)) for rule in _RULES),
        )
    for criterion, compare in (
        ("ratio of losses, the distance on a logarithmic axis", by_ratio),
        ("difference of losses, the distance on a linear axis", by_difference),
    ):
        text = f"LAD's advantage is larger at σ_H = 0.1 than at 0 (criterion: {criterion})"
        yield Claim(text, *(compare(rule) for rule in _RULES))


def fig6_claims(results: StudyResults) -> Iterator[Claim]:
    """The claims about Com-LAD, compared with the baselines that also compress."""
    losses = Losses(results)
    below = losses.below
    yield _mean_is_worst(
        losses,
        mean=_VA,
        others=[_CWTM, _NNM, _TGN, _LAD, _LAD_NNM],
        attackers=30,
        reasons={_NNM: _SELECTIVE, _TGN: _SELECTIVE, _CWTM: _ZEROS},
    )
    for better, worse in ((_LAD_NNM, _LAD), (_LAD, _CWTM), (_LAD_NNM, _NNM)):
        yield Claim(f"{better} has a lower loss than {worse}", below(better, worse))

    with_nnm = losses.ratio(_LAD_NNM, _NNM)
    without_nnm = losses.ratio(_LAD, _CWTM)
    yield Claim(
        "Redundancy helps more with NNM than without (criterion: ratio of losses)",
        Comparison(f"({_LAD_NNM} / {_NNM}) / ({_LAD} / {_CWTM})", with_nnm / without_nnm),
    )
    yield Claim(
        "Even d = 3 yields significant gains (criterion: the loss reduction is at least 25 % "
        "larger than without redundancy)",
        losses.less_decrease(_CWTM, _LAD, part=0.8),
        losses.less_decrease(_NNM, _LAD_NNM, part=0.8),
    )

    yield Claim(
        "Com-TGN has a slightly lower loss than Com-LAD-CWTM (criterion: by at most 5 %)",
        below(_TGN, _LAD, reason=_SELECTIVE),
        below(_LAD, _TGN, factor=1.05),
    )
    yield Claim("Com-LAD-CWTM-NNM has a lower loss than Com-TGN", below(_LAD_NNM, _TGN))
    yield Claim(
        "Order of losses: Com-LAD-CWTM-NNM < Com-TGN < Com-LAD-CWTM < Com-CWTM",
        below(_LAD_NNM, _TGN),
        below(_TGN, _LAD, reason=_SELECTIVE),
        below(_LAD, _CWTM),
    )


def _mean_is_worst(
    losses: "Losses", mean: str, others: Sequence[str], attackers: int, reasons: Mapping[str, str]
) -> Claim:
    """The claim that plain averaging has the highest loss; `reasons` explain failures by method."""
    slowed = (
        f"Derived: with {attackers} of 100 vectors multiplied by −2, the expected mean is "
        f"({100 - attackers} − 2·{attackers})/100 = {(100 - 3 * attackers) / 100} times the true "
        "mean: the loss still falls, but slowly."
    )
    comparisons = []
    for method in others:
        reason = f"{slowed} {reasons[method]}" if method in reasons else slowed
        comparisons.append(losses.below(method, mean, reason=reason))
    return Claim(f"{mean} has the highest loss of all methods", *comparisons)


def _load_difference(results: StudyResults) -> np.ndarray:
    """How far the ratio of LAD's load to DRACO's is from one half, repeated for each seed."""

    def load(table: Mapping[str, object]) -> int:
        coding = CODINGS.read(table)
        tasks, permutation = coding.draw(100, np.random.default_rng(0))
        return int(coding.subsets(tasks, permutation).shape[1])

    lad = load({"kind": "cyclic", "load": 20})
    draco = load(results.study.axes["method"]["DRACO"]["coding"])
    return np.full(len(results.study.seeds), abs(lad / draco - 0.5))


def relative_loss(run: RunResult) -> float:
    """F(x_T) / F(x_0)."""
    losses = run.metrics["loss"]
    return losses[-1] / losses[0]


class Losses:
    """The initial and final losses of a study's methods, and seed-by-seed comparisons of them."""

    def __init__(self, results: StudyResults) -> None:
        self.final = results.each("loss")
        self.initial = results.each(lambda run: run.metrics["loss"][0])

    def ratio(self, numerator: str, denominator: str) -> NDArray[np.float64]:
        return self.final[numerator] / self.final[denominator]

    def below(self, better: str, worse: str, reason: str = "", factor: float = 1.0) -> Comparison:
        """Check that the final loss of `better` is below `factor` times that of `worse`."""
        return Comparison(f"{better} / {worse}", self.ratio(better, worse), factor, reason)

    def same(self, method: str, target: str, tolerance: float) -> Comparison:
        """Check that two final losses agree up to a relative tolerance."""
        difference = np.abs(self.ratio(method, target) - 1)
        return Comparison(f"relative difference of {method} and {target}", difference, tolerance)

    def missing_decrease(self, near: str, target: str, part: float, reason: str) -> Comparison:
        """Check that `near` falls short of the loss decrease of `target` by less than `part`."""
        what = f"1 − decrease of {near} / decrease of {target}"
        return Comparison(what, 1 - self._decrease_ratio(near, target), part, reason)

    def less_decrease(self, slow: str, fast: str, part: float) -> Comparison:
        """Check that `slow` achieves less than `part` times the loss decrease of `fast`."""
        what = f"decrease of {slow} / decrease of {fast}"
        return Comparison(what, self._decrease_ratio(slow, fast), part)

    def _decrease_ratio(self, method: str, reference: str) -> NDArray[np.float64]:
        """The ratio of two loss decreases; NaN where the reference's loss does not fall."""
        decrease = self.initial[method] - self.final[method]
        reference_decrease = self.initial[reference] - self.final[reference]
        return np.where(reference_decrease > 0, decrease / reference_decrease, np.nan)
