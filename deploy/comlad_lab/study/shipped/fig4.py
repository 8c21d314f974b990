"""The LAD paper's claims about Figure 4."""

from collections.abc import Iterator

import numpy as np

from comlad.coding import CODINGS
from comlad_lab.study import Claim, Comparison, StudyResults
from comlad_lab.study.shipped.lad import Losses

_LAD = [f"LAD-CWTM, d = {load}" for load in (5, 10, 20)]
_LAD_NNM = [f"LAD-CWTM-NNM, d = {load}" for load in (5, 10, 20)]
_OTHERS = ["CWTM", "CWTM-NNM", *_LAD, *_LAD_NNM]

_SLOWED = (
    "Derived: with 20 of 100 vectors multiplied by −2, the expected mean is (80 − 2·20)/100 = 0.4 "
    "times the true mean: the loss still falls, but slowly."
)
_TOO_FEW = (
    "Derived: trimming 10 of 100 values at each end keeps 10 of the 20 Byzantine values. Even at "
    "d = N, where every honest vector is the true mean, the result is (70 − 2·10)/80 = 0.625 times "
    "the true mean."
)
_WORSE_THAN_MEAN = {
    "CWTM": f"{_SLOWED} {_TOO_FEW}",
    "CWTM-NNM": f"{_SLOWED} Measured at x_0: with d = 1, the 20 samples with the largest gradients "
    "have about two thirds of the sum of squared norms, but NNM gives them less than half of their "
    "weight in the mean, and all others 1.25 times theirs.",
}
_CLOSE = "criterion: at least 90 % of DRACO's decrease of the loss"


def claims(results: StudyResults) -> Iterator[Claim]:
    """The paper's claims. Where it gives no criterion, we state our own."""
    losses = Losses(results)
    below = losses.below
    yield Claim("VA has a higher loss than without attack", below("no attack", "VA"))
    yield Claim(
        "VA has the highest loss of all methods",
        *(below(name, "VA", _WORSE_THAN_MEAN.get(name, _SLOWED)) for name in [*_OTHERS, "DRACO"]),
    )
    yield Claim("LAD-CWTM has a lower loss than CWTM", *(below(name, "CWTM") for name in _LAD))
    yield Claim(
        "The loss of LAD-CWTM falls as d grows", below(_LAD[1], _LAD[0]), below(_LAD[2], _LAD[1])
    )
    yield Claim(
        "LAD-CWTM-NNM has a lower loss than CWTM-NNM",
        *(below(name, "CWTM-NNM") for name in _LAD_NNM),
    )
    yield Claim(
        "LAD-CWTM-NNM has a lower loss than LAD-CWTM",
        *(below(name, plain) for name, plain in zip(_LAD_NNM, _LAD, strict=True)),
    )
    yield Claim(
        "DRACO has the lowest loss of all methods",
        *(below("DRACO", name) for name in ["VA", *_OTHERS]),
    )
    yield Claim(
        "DRACO removes the attack completely (criterion: its loss and that without attack differ "
        "by a relative error below 10⁻⁶)",
        losses.same("DRACO", "no attack", 1e-6),
    )
    yield Claim(
        f"LAD with d = 20 and NNM is very close to DRACO ({_CLOSE})",
        losses.missing_decrease(_LAD_NNM[2], "DRACO", 0.1, ""),
    )
    yield Claim(
        f"LAD with d = 20 and without NNM is very close to DRACO ({_CLOSE})",
        losses.missing_decrease(_LAD[2], "DRACO", 0.1, _TOO_FEW),
    )
    yield Claim(
        "A device computes 41 gradients with DRACO and half as many with LAD at d = 20 (criterion: "
        "45 to 55 % of them)",
        Comparison("|d of LAD / d of DRACO − 0.5|", _load_difference(results), 0.05),
    )


def _load_difference(results: StudyResults) -> np.ndarray:
    """The distance of LAD's load, as a fraction of DRACO's, from one half."""
    loads = []
    for table in ({"kind": "cyclic", "load": 20}, results.study.axes["method"]["DRACO"]["coding"]):
        coding = CODINGS.read(table)
        tasks, permutation = coding.draw(100, np.random.default_rng(0))
        loads.append(coding.subsets(tasks, permutation).shape[1])
    return np.full(len(results.study.seeds), abs(loads[0] / loads[1] - 0.5))
