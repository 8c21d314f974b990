"""The LAD paper's claims about Figures 4 to 6. Where it gives no criterion, we state our own.

The paper is by Li, Allouah, Guerraoui, Skoglund and Xiao (arXiv 2603.28780). The labels follow its
figures: VA is vanilla averaging, CWTM the coordinate-wise trimmed mean, NNM nearest-neighbor
mixing, and TGN thresholding on gradient norms. The prefix "Com-" marks a method that compresses.
The load d is the number of data subsets per device, and σ_H sets the heterogeneity of the data.

Each `_REASON` is an explanation that the report shows if a comparison fails.
"""

from collections.abc import Iterator, Mapping, Sequence
from itertools import pairwise

import numpy as np
from numpy.typing import NDArray

from comlad.algorithms.coding import CODINGS
from comlad_lab.study._claims import Claim, Comparison
from comlad_lab.study._grid import StudyResults
from comlad_lab.study._run_result import RunResult

# Figure 4.
_LAD_METHODS = [f"LAD-CWTM, d = {load}" for load in (5, 10, 20)]
_LAD_NNM_METHODS = [f"LAD-CWTM-NNM, d = {load}" for load in (5, 10, 20)]
_ROBUST_METHODS = ["CWTM", "CWTM-NNM", *_LAD_METHODS, *_LAD_NNM_METHODS]
_TRIM_TOO_SMALL_REASON = (
    "Derived: trimming 10 of 100 values at each end keeps 10 of the 20 Byzantine values. Even at "
    "d = N, where every honest vector is the true mean, the result is (70 − 2·10)/80 = 0.625 times "
    "the true mean."
)
_NNM_WEIGHTS_REASON = (
    "Measured at initialization: with d = 1, the 20 largest gradients account for about two "
    "thirds of the sum of squared norms. Compared with the mean, NNM gives them less than half "
    "the weight, and all other gradients 1.25 times the weight."
)

# Figure 5.
_LOW_HETEROGENEITY = "σ_H = 0"
_HIGH_HETEROGENEITY = "σ_H = 0.1"
_RULES = ("CWTM", "CWTM-NNM")
_HETEROGENEITY_REASON = (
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
_SUPPRESSION_REASON = (
    "Measured at initialization: with d = 1, NNM and TGN suppress honest devices with large "
    "gradients. TGN drops about half of the honest gradients that are among the 20 largest."
)
_SPARSE_TRIM_REASON = (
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
        mean_method="VA",
        others=[*_ROBUST_METHODS, "DRACO"],
        attackers=20,
        reasons={"CWTM": _TRIM_TOO_SMALL_REASON, "CWTM-NNM": _NNM_WEIGHTS_REASON},
    )

    yield Claim(
        "LAD-CWTM has a lower loss than CWTM", *(below(name, "CWTM") for name in _LAD_METHODS)
    )
    yield Claim(
        "The loss of LAD-CWTM falls as d grows",
        *(below(larger, smaller) for smaller, larger in pairwise(_LAD_METHODS)),
    )
    yield Claim(
        "LAD-CWTM-NNM has a lower loss than CWTM-NNM",
        *(below(name, "CWTM-NNM") for name in _LAD_NNM_METHODS),
    )
    yield Claim(
        "LAD-CWTM-NNM has a lower loss than LAD-CWTM",
        *(below(nnm, plain) for nnm, plain in zip(_LAD_NNM_METHODS, _LAD_METHODS, strict=True)),
    )

    yield Claim(
        "DRACO has the lowest loss of all methods",
        *(below("DRACO", name) for name in ["VA", *_ROBUST_METHODS]),
    )
    yield Claim(
        "DRACO removes the attack completely (criterion: its loss matches the no-attack loss "
        "to a relative error below 10⁻⁶)",
        losses.same("DRACO", "no attack", tolerance=1e-6),
    )
    for name, variant, reason in (
        ("LAD-CWTM-NNM, d = 20", "NNM", ""),
        ("LAD-CWTM, d = 20", "without NNM", _TRIM_TOO_SMALL_REASON),
    ):
        yield Claim(
            f"LAD with d = 20 and {variant} is very close to DRACO (criterion: at least 90 % of "
            "DRACO's loss reduction)",
            losses.missing_decrease(name, "DRACO", fraction=0.1, reason=reason),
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
        return Comparison(
            what,
            ratio(rule, _HIGH_HETEROGENEITY) / ratio(rule, _LOW_HETEROGENEITY),
            reason=_HETEROGENEITY_REASON,
        )

    def by_difference(rule: str) -> Comparison:
        what = f"({rule} − LAD-{rule}) at 0 minus its value at 0.1, over the initial loss"
        change = difference(rule, _LOW_HETEROGENEITY) - difference(rule, _HIGH_HETEROGENEITY)
        return Comparison(what, change / losses.initial[_HIGH_HETEROGENEITY, rule], limit=0.0)

    for heterogeneity in (_LOW_HETEROGENEITY, _HIGH_HETEROGENEITY):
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
        mean_method=_VA,
        others=[_CWTM, _NNM, _TGN, _LAD, _LAD_NNM],
        attackers=30,
        reasons={_NNM: _SUPPRESSION_REASON, _TGN: _SUPPRESSION_REASON, _CWTM: _SPARSE_TRIM_REASON},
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
        losses.less_decrease(_CWTM, _LAD, fraction=0.8),
        losses.less_decrease(_NNM, _LAD_NNM, fraction=0.8),
    )

    yield Claim(
        "Com-TGN has a slightly lower loss than Com-LAD-CWTM (criterion: by at most 5 %)",
        below(_TGN, _LAD, reason=_SUPPRESSION_REASON),
        below(_LAD, _TGN, factor=1.05),
    )
    yield Claim("Com-LAD-CWTM-NNM has a lower loss than Com-TGN", below(_LAD_NNM, _TGN))
    yield Claim(
        "Order of losses: Com-LAD-CWTM-NNM < Com-TGN < Com-LAD-CWTM < Com-CWTM",
        below(_LAD_NNM, _TGN),
        below(_TGN, _LAD, reason=_SUPPRESSION_REASON),
        below(_LAD, _CWTM),
    )


def _mean_is_worst(
    losses: "Losses",
    mean_method: str,
    others: Sequence[str],
    attackers: int,
    reasons: Mapping[str, str],
) -> Claim:
    """Return the claim that plain averaging has the highest loss.

    Args:
        losses: The losses of all methods.
        mean_method: The label of the method that averages.
        others: The labels of the methods that should have a lower loss.
        attackers: The number of Byzantine devices, out of 100.
        reasons: Maps a method to an additional explanation of why its comparison may fail.
    """
    common_reason = (
        f"Derived: with {attackers} of 100 vectors multiplied by −2, the expected mean is "
        f"({100 - attackers} − 2·{attackers})/100 = {(100 - 3 * attackers) / 100} times the true "
        "mean: the loss still falls, but slowly."
    )
    comparisons = []
    for method in others:
        reason = f"{common_reason} {reasons[method]}" if method in reasons else common_reason
        comparisons.append(losses.below(method, mean_method, reason=reason))
    return Claim(f"{mean_method} has the highest loss of all methods", *comparisons)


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

    def missing_decrease(
        self, method: str, target: str, fraction: float, reason: str
    ) -> Comparison:
        """Check that `method` misses less than `fraction` of the loss decrease of `target`."""
        what = f"1 − decrease of {method} / decrease of {target}"
        return Comparison(what, 1 - self._decrease_ratio(method, target), fraction, reason)

    def less_decrease(self, slow: str, fast: str, fraction: float) -> Comparison:
        """Check that `slow` achieves less than `fraction` times the loss decrease of `fast`."""
        what = f"decrease of {slow} / decrease of {fast}"
        return Comparison(what, self._decrease_ratio(slow, fast), fraction)

    def _decrease_ratio(self, method: str, reference: str) -> NDArray[np.float64]:
        """The ratio of two loss decreases; NaN where the reference's loss does not fall."""
        decrease = self.initial[method] - self.final[method]
        reference_decrease = self.initial[reference] - self.final[reference]
        return np.where(reference_decrease > 0, decrease / reference_decrease, np.nan)
