"""Measure how `weights = "scaled"` helps IPM.

Byz-DM21 trains a logistic regression on a Dirichlet split, whose subsets differ greatly in size.
"""

import logging
from collections.abc import Mapping
from typing import Any

import numpy as np
from threadpoolctl import threadpool_limits

import comlad

SEEDS = range(20)
EXPERIMENT: dict[str, Any] = {
    "rounds": 200,
    "devices": {"count": 20, "byzantine": 8},
    "problem": {
        "kind": "logistic-regression",
        "data": "breast-cancer",
        "unit_rows": True,
        "bias": False,
        "split": "dirichlet",
        "split_among": "all",
        "weights": "scaled",
    },
    "sampling": {"batch_size": 1},
    "estimator": {"kind": "byz-dm21"},
    "compressor": {"kind": "top-k", "keep": 0.1},
    "aggregator": {"kind": "trimmed-mean", "before": [{"kind": "nnm"}]},
    "attack": {"kind": "ipm", "epsilon": 0.1},
    "step": {"learning_rate": 0.5},
    "evaluation": {"every": 200},
}
CHANGES: dict[str, dict[str, Any]] = {
    '`"scaled"`': {},
    '`"equal"`': {"problem.weights": "equal"},
    '`"scaled"`, redrawn tasks': {"coding.tasks": "redrawn"},
    '`"scaled"`, subsets of 15 and 30 samples': {"problem.sizes": [15, 30] * 10},
}


def table_row(name: str, changes: Mapping[str, Any]) -> str:
    """Run all seeds with these changes to the experiment, and summarize them."""
    runs = [comlad.run(EXPERIMENT, {**changes, "seed": seed}, progress=False) for seed in SEEDS]
    worse_count = sum(run.metrics["loss"] > run.summary["initial"]["loss"] for run in runs)
    losses = np.array([run.metrics["loss"] for run in runs])
    accuracies = np.array([100 * run.metrics["accuracy"] for run in runs])

    cells = [
        name,
        f"{worse_count} of {len(runs)}",
        f"{losses.mean():.2f} ± {losses.std(ddof=1):.2f}",
        f"{accuracies.min():.0f}%",
    ]
    return f"| {' | '.join(cells)} |"


def main() -> None:
    logging.disable(logging.WARNING)  # every run of the first row would warn
    print("| `weights` | Seeds whose loss rose | Final loss | Lowest test accuracy |")
    print("|---|--:|--:|--:|")
    with threadpool_limits(1):
        for name, changes in CHANGES.items():
            print(table_row(name, changes), flush=True)


if __name__ == "__main__":
    main()
