"""The claims of private-hospitals.toml."""

from collections.abc import Iterator

import numpy as np

from comlad_lab.study import Claim, Comparison, StudyResults


def claims(results: StudyResults) -> Iterator[Claim]:
    """Compare the joint private model with the average honest hospital's noise-free local model."""
    accuracy = results.each("accuracy")
    alone = [accuracy[f"hospital {device} alone, no noise"] for device in range(5)]
    for epsilon in (8, 4, 2):
        for label, case, honest in (
            ("no attack", "", 5),
            ("sign flip", " if one hospital flips signs", 4),
        ):
            loss = np.mean(alone[:honest], axis=0) - accuracy[f"{label}, ε = {epsilon}"]
            yield Claim(
                f"ε = {epsilon}: joint training beats training alone{case}",
                Comparison("local − joint accuracy", loss, 0.0),
            )
