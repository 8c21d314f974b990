"""The LAD paper's claims about Figure 5."""

from collections.abc import Iterator

import numpy as np
from numpy.typing import NDArray

from comlad_lab.study import Claim, Comparison, StudyResults

_LOW, _HIGH = "σ_H = 0", "σ_H = 0.1"
_RULES = ("CWTM", "CWTM-NNM")

_ALREADY_DIFFERENT = (
    "Derived: the subsets differ at σ_H = 0 too, since each has its own model x̂_k. σ_H = 0.1 only "
    "scales the labels of subset k by √(1 + k/10), 1.05 to 3.3."
)


def claims(results: StudyResults) -> Iterator[Claim]:
    """The paper's claims. Where it gives no criterion, we state our own."""
    loss = results.each("loss")
    initial = results.each(lambda run: run.metrics["loss"][0])

    def ratio(rule: str, at: str) -> NDArray[np.float64]:
        return loss[at, f"LAD-{rule}"] / loss[at, rule]

    def gap(rule: str, at: str) -> NDArray[np.float64]:
        return loss[at, rule] - loss[at, f"LAD-{rule}"]

    for at in (_LOW, _HIGH):
        yield Claim(
            f"LAD has a lower loss than the same aggregator without redundancy at {at}",
            *(Comparison(f"LAD-{rule} / {rule}", ratio(rule, at)) for rule in _RULES),
        )
    yield Claim(
        "LAD's advantage is larger at σ_H = 0.1 than at 0 (criterion: ratio of losses, the "
        "distance on a logarithmic axis)",
        *(
            Comparison(
                f"LAD-{rule} / {rule} at 0.1, divided by the same at 0",
                ratio(rule, _HIGH) / ratio(rule, _LOW),
                reason=_ALREADY_DIFFERENT,
            )
            for rule in _RULES
        ),
    )
    yield Claim(
        "LAD's advantage is larger at σ_H = 0.1 than at 0 (criterion: difference of losses, the "
        "distance on a linear axis)",
        *(
            Comparison(
                f"({rule} − LAD-{rule}) at 0 minus the same at 0.1, divided by F(x_0)",
                (gap(rule, _LOW) - gap(rule, _HIGH)) / initial[_HIGH, rule],
                0.0,
            )
            for rule in _RULES
        ),
    )
