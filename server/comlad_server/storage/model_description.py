"""Describe a trained model in model.json, so that it can be applied without comlad."""

from math import prod
from typing import Any

import numpy as np
from numpy.typing import NDArray

from comlad.problems import PROBLEMS, LinearProblem, PredictingObjective
from comlad.problems.datasets import Encoding
from comlad_server.setup.prepared import PreparedRun


def describe_model(prepared: PreparedRun, parameters: NDArray[np.float64]) -> dict[str, Any] | None:
    """Build the contents of model.json, or return None if the model predicts no labels.

    The file describes how raw samples are encoded. For a linear model, it also contains the weights
    and the bias, which are taken from the final `parameters`.
    """
    problem = prepared.experiment.problem
    encoding = prepared.data.encoding
    if encoding is None or not isinstance(prepared.objective, PredictingObjective):
        return None

    means, factors = _means_and_factors(encoding)
    classes = encoding.class_values.tolist() if encoding.classes else None
    label_scale = np.concatenate(encoding.label_scale).tolist() if encoding.label_scale else None
    deviations = encoding.scales.deviations.tolist() if encoding.scales else None

    description = {
        "kind": PROBLEMS.kind_of(problem),
        "label": encoding.label,
        "classes": classes,
        "label_scale": label_scale,
        "columns": encoding.columns,
        "shape": encoding.shape,
        "means": means.tolist(),
        "deviations": deviations,
        "factors": factors.tolist(),
    }
    if isinstance(problem, LinearProblem) and np.isfinite(parameters).all():
        coefficients = problem.coefficients(parameters, prod(encoding.shape))
        description["unit_rows"] = getattr(problem, "unit_rows", False)
        description["weights"] = coefficients[:-1].tolist()
        description["bias"] = coefficients[-1].tolist()
    return description


def _means_and_factors(encoding: Encoding) -> tuple[NDArray[Any], NDArray[Any]]:
    """The means and factors that encode a sample x as (x − means) × factors."""
    if encoding.scales is None:
        return np.array(0.0), np.array(1.0)
    means, deviations = encoding.scales
    # A constant column gets the factor 1/∞ = 0.
    return means, 1 / np.where(deviations > 0, deviations, np.inf)
