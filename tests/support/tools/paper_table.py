"""Loss of the LAD paper's methods after 3000 rounds, compared with reference values.

The values are ratios F(x_T)/F(x_0) at T = 3000, with the data of LAD, Section VII, generated
from seeds 0 to 4. The reference values were computed with other permutations, tasks and masks, so
that ratios agree to 1 %. LAD: H = 80, γ = 1e-6. Com-LAD: H = 70, γ = 3e-7, Q̂ = 30.

    PYTHONPATH=tests python -m support.tools.paper_table        # the whole table: some minutes
"""

import sys
from typing import Any

import numpy as np
from threadpoolctl import threadpool_limits

from comlad.experiment.toml_tables import read_experiment
from comlad_server.setup.prepare import prepare
from support.simulated_rounds import simulate

ROUNDS = 3000
MEAN: dict[str, Any] = {"kind": "mean"}
TRIMMED: dict[str, Any] = {"kind": "trimmed-mean", "trim": 0.1}
NNM: dict[str, Any] = TRIMMED | {"before": [{"kind": "nnm"}]}

# Compression on or off, number of Byzantine devices, aggregator, load, reference ratios.
TABLE: dict[str, tuple[bool, int, dict[str, Any], int, list[float]]] = {
    "mean, d=1": (False, 20, MEAN, 1, [0.867, 0.784, 0.832, 0.849, 0.777]),
    "trimmed mean, d=1": (False, 20, TRIMMED, 1, [0.874, 0.776, 0.850, 0.868, 0.788]),
    "trimmed mean, d=5": (False, 20, TRIMMED, 5, [0.831, 0.726, 0.795, 0.817, 0.722]),
    "trimmed mean, d=20": (False, 20, TRIMMED, 20, [0.815, 0.707, 0.767, 0.790, 0.695]),
    "nnm + trimmed mean, d=1": (False, 20, NNM, 1, [0.920, 0.813, 0.874, 0.933, 0.838]),
    "nnm + trimmed mean, d=5": (False, 20, NNM, 5, [0.784, 0.651, 0.775, 0.803, 0.661]),
    "nnm + trimmed mean, d=20": (False, 20, NNM, 20, [0.743, 0.610, 0.689, 0.719, 0.591]),
    "mean, no attack": (False, 0, MEAN, 1, [0.734, 0.602, 0.673, 0.703, 0.581]),
    "compressed mean, d=1": (True, 30, MEAN, 1, [0.989, 0.980, 0.983, 0.986, 0.982]),
    "compressed trimmed mean, d=3": (True, 30, TRIMMED, 3, [0.985, 0.971, 0.981, 0.984, 0.973]),
    "compressed nnm + trimmed mean, d=3": (True, 30, NNM, 3, [0.950, 0.894, 0.934, 0.944, 0.907]),
}


def measure(name: str, seed: int) -> float:
    """F(x_T)/F(x_0) for a row of the table."""
    compressed, byzantine, aggregator, load, _ = TABLE[name]
    tables: dict[str, Any] = {
        "seed": seed,
        "rounds": ROUNDS,
        "devices": {"count": 100, "byzantine": byzantine},
        "problem": {"kind": "linear-regression"},
        "coding": {"load": load},
        "aggregator": aggregator,
        "attack": {"kind": "sign-flip", "factor": -2.0},
        "step": {"learning_rate": 3e-7 if compressed else 1e-6},
    }
    if compressed:
        tables["compressor"] = {"kind": "random-sparsification", "keep": 30}
    prepared = prepare(read_experiment(tables))
    *_, (state, _) = simulate(prepared)
    loss = prepared.objective.loss
    return loss(state.model) / loss(np.zeros_like(state.model))


def _main() -> None:
    largest = 0.0
    with threadpool_limits(1):
        for name, (*_, expected) in TABLE.items():
            ratios = [measure(name, seed) for seed in range(5)]
            deviations = [
                ratio / reference - 1 for ratio, reference in zip(ratios, expected, strict=True)
            ]
            largest = max(largest, *map(abs, deviations))
            row = "  ".join(
                f"{ratio:.4f} ({deviation:+.2%})"
                for ratio, deviation in zip(ratios, deviations, strict=True)
            )
            print(f"{name:<36}{row}", flush=True)
    print(f"largest deviation {largest:.2%}")
    sys.exit(largest > 0.01)


if __name__ == "__main__":
    _main()
