"""Measure the curvature of the models of networks-step-limit.toml; see README.md.

A study does not keep its models, so this script trains them again for seed 0.
"""

from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray
from scipy.sparse.linalg import LinearOperator, eigsh
from threadpoolctl import threadpool_limits

import comlad
from comlad.config import read_toml
from comlad.experiment import read_experiment
from comlad.problems import FiniteSumObjective
from comlad_server.setup import prepare

HERE = Path(__file__).parent
EXPERIMENT = HERE / "networks-experiment.toml"
SAMPLES_PER_SUBSET = 300
# The length of the step with which a difference of gradients approximates the Hessian.
DIFFERENCE_STEP = 0.01


def training_objective() -> FiniteSumObjective:
    objective = prepare(read_experiment(read_toml(EXPERIMENT), directory=HERE)).objective
    assert isinstance(objective, FiniteSumObjective)
    return objective


def curvature(objective: FiniteSumObjective, model: NDArray[Any]) -> float:
    """Estimate the largest eigenvalue of the training loss's Hessian with the Lanczos method."""
    rng = np.random.default_rng(0)
    subsets = np.arange(len(objective.sizes))
    samples = [rng.choice(size, SAMPLES_PER_SUBSET, replace=False) for size in objective.sizes]

    def gradient(point: NDArray[Any]) -> Any:
        return objective.sampled_gradients(point.astype(model.dtype), subsets, samples).mean(axis=0)

    def hessian_product(direction: NDArray[Any]) -> Any:
        scale = DIFFERENCE_STEP / np.linalg.norm(direction)
        difference = gradient(model + scale * direction) - gradient(model - scale * direction)
        return difference / (2 * scale)

    hessian = LinearOperator((len(model), len(model)), hessian_product, dtype=np.float64)
    start = rng.normal(size=len(model))
    (largest,) = eigsh(
        hessian, k=1, which="LA", v0=start, ncv=8, tol=0.01, return_eigenvectors=False
    )
    return float(largest)


def main() -> None:
    study = read_toml(HERE / "networks-step-limit.toml")
    shared = {key: value for key, value in study["experiment"].items() if key != "from"}
    objective = training_objective()

    print("| method | curvature L |")
    print("| --- | ---: |")
    with threadpool_limits(1):
        for method, changes in study["axis"]["method"].items():
            run = comlad.run(EXPERIMENT, shared | changes, progress=False)
            print(f"| {method} | {curvature(objective, run.model):.1f} |")


if __name__ == "__main__":
    main()
