"""The claims of robustness.toml."""

from collections.abc import Iterable, Iterator

import numpy as np
from numpy.typing import NDArray

from comlad_lab.study import Claim, Comparison, StudyResults

_UNEVEN = "α = 0.1"


def claims(results: StudyResults) -> Iterator[Claim]:
    """The claims about non-IID data, and about the strength of the attack search."""
    accuracy = results.each("accuracy")
    axes = results.study.axes

    def worst(rule: str, attacks: Iterable[str]) -> NDArray[np.float64]:
        """The accuracy for each seed, under the attack with the lowest mean accuracy."""
        return min((accuracy[_UNEVEN, rule, attack] for attack in attacks), key=np.mean)

    def weaker(rule: str, other: str, attack: str | None = None) -> Comparison:
        attacks = [attack] if attack else list(axes["attack"])
        return Comparison(f"{rule} / {other}", worst(rule, attacks) / worst(other, attacks))

    def krum_without_attack(prefix: str) -> Comparison:
        krum = accuracy[_UNEVEN, f"{prefix}krum", "no attack"]
        mean = accuracy[_UNEVEN, f"{prefix}mean", "no attack"]
        return Comparison(f"{prefix}krum / {prefix}mean", krum / mean, 0.75)

    yield Claim(
        f"With {_UNEVEN} on all devices, Krum fails even without an attack (Karimireddy et al., "
        "ICLR 2022)",
        krum_without_attack("d = 1, fixed: "),
    )
    yield Claim(
        "Krum also fails if two honest devices have random samples of all classes",
        krum_without_attack(""),
    )
    yield Claim(
        "At α = 0.1, NNM helps under the best default attack (Allouah et al., AISTATS 2023)",
        *(weaker(rule, f"nnm + {rule}", "best default") for rule in ("krum", "trimmed-mean")),
    )
    yield Claim(
        "At α = 0.1, NNM also helps under the strongest attack",
        *(weaker(rule, f"nnm + {rule}") for rule in ("krum", "trimmed-mean")),
    )
    yield Claim(
        "At α = 0.1, redundancy alone helps under the strongest attack",
        weaker("nnm + trimmed-mean", "d = 3, fixed: nnm + trimmed-mean"),
        weaker("d = 1, fixed: nnm + trimmed-mean", "d = 3, fixed: nnm + trimmed-mean"),
    )
    yield Claim(
        "At α = 0.1, LAD (redundancy with redrawn subsets) helps under the strongest attack",
        *(weaker(rule, f"LAD, d = 3: {rule}") for rule in ("trimmed-mean", "nnm + trimmed-mean")),
    )

    for data in axes["data"]:
        changes = [
            Comparison(
                rule, accuracy[data, rule, "searched"] - accuracy[data, rule, "best default"]
            )
            for rule in axes["rule"]
        ]
        mean_change = np.mean([change.values for change in changes], axis=0)
        stronger = sum(change.mean < -change.standard_error for change in changes)
        milder = sum(change.mean > change.standard_error for change in changes)
        yield Claim(
            f"{data}: averaged over aggregators, the search beats the best default. It is stronger "
            f"by more than the standard error against {stronger} of {len(changes)}, "
            f"weaker against {milder}",
            Comparison("change in accuracy", mean_change, limit=0),
        )
