"""The LAD paper's claims about Figure 6."""

from collections.abc import Iterator

from comlad_lab.study import Claim, Comparison, StudyResults
from comlad_lab.study.shipped.lad import Losses

_VA, _TGN = "Com-VA", "Com-TGN"
_CWTM, _NNM = "Com-CWTM", "Com-CWTM-NNM"
_LAD, _LAD_NNM = "Com-LAD-CWTM", "Com-LAD-CWTM-NNM"

_SLOWED = (
    "Derived: with 30 of 100 vectors multiplied by −2, the expected mean is (70 − 2·30)/100 = 0.1 "
    "times the true mean: the loss still falls, but slowly."
)
_SELECTIVE = (
    "Measured at x_0: with d = 1, NNM and TGN suppress honest devices whose gradients are large; "
    "of the honest devices with one of the 20 largest gradients TGN drops about half."
)
_ZEROS = (
    "Derived: with 30 of 100 coordinates sent, a coordinate has about 30 values and 70 zeros, so "
    "that trimming 10 at each end removes most of the values sent. Measured at x_0: the expected "
    "step of Com-CWTM is a smaller multiple of the true mean than that of Com-VA."
)
_WORSE_THAN_MEAN = {
    _NNM: f"{_SLOWED} {_SELECTIVE}",
    _TGN: f"{_SLOWED} {_SELECTIVE}",
    _CWTM: f"{_SLOWED} {_ZEROS}",
}


def claims(results: StudyResults) -> Iterator[Claim]:
    """The paper's claims. Where it gives no criterion, we state our own."""
    losses = Losses(results)
    below, loss = losses.below, losses.final
    yield Claim(
        "Com-VA has the highest loss of all methods",
        *(
            below(name, _VA, _WORSE_THAN_MEAN.get(name, _SLOWED))
            for name in (_CWTM, _NNM, _TGN, _LAD, _LAD_NNM)
        ),
    )
    yield Claim("Com-LAD-CWTM-NNM has a lower loss than Com-LAD-CWTM", below(_LAD_NNM, _LAD))
    yield Claim("Com-LAD-CWTM has a lower loss than Com-CWTM", below(_LAD, _CWTM))
    yield Claim("Com-LAD-CWTM-NNM has a lower loss than Com-CWTM-NNM", below(_LAD_NNM, _NNM))
    yield Claim(
        "Redundancy helps more with NNM than without (criterion: ratio of losses)",
        Comparison(
            f"({_LAD_NNM} / {_NNM}) / ({_LAD} / {_CWTM})",
            (loss[_LAD_NNM] / loss[_NNM]) / (loss[_LAD] / loss[_CWTM]),
        ),
    )
    yield Claim(
        "Even d = 3 yields significant gains (criterion: a decrease of the loss at least 25 % "
        "larger than without redundancy)",
        losses.less_decrease(_CWTM, _LAD, 0.8),
        losses.less_decrease(_NNM, _LAD_NNM, 0.8),
    )
    yield Claim(
        "Com-TGN has a slightly lower loss than Com-LAD-CWTM (criterion: by at most 5 %)",
        below(_TGN, _LAD, _SELECTIVE),
        losses.within(_LAD, _TGN, 0.05),
    )
    yield Claim("Com-LAD-CWTM-NNM has a lower loss than Com-TGN", below(_LAD_NNM, _TGN))
    yield Claim(
        "Order of losses: Com-LAD-CWTM-NNM < Com-TGN < Com-LAD-CWTM < Com-CWTM",
        below(_LAD_NNM, _TGN),
        below(_TGN, _LAD, _SELECTIVE),
        below(_LAD, _CWTM),
    )
