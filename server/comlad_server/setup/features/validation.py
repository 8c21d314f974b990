"""Set up [problem] validation: the samples on which the server compares candidate models."""

import math
from dataclasses import replace
from typing import cast

import numpy as np

from comlad.algorithms.estimators import Vector
from comlad.errors import ConfigError
from comlad.problems import HELD_OUT_LOSS, Problem, ScriptObjective, Torch, runs_scripts
from comlad.problems.datasets import SampleData, evaluation_data
from comlad_server.setup.loaded import LoadedRun
from comlad_server.training.stages.validation_loss import ValidationLoss


def validation_loss_of(run: LoadedRun) -> ValidationLoss:
    """Build the loss of a run that has [problem] validation. It excludes any regularizer."""
    if runs_scripts(run.experiment.problem):
        return cast("ScriptObjective", run.objective).validation_loss

    problem = cast("SampleData", run.experiment.problem)
    if isinstance(problem, Torch):  # its metric may be slow, or fail on a bad candidate
        problem = replace(problem, metric=None)
    assert run.data.encoding is not None
    data = evaluation_data(problem, run.data.encoding, run.data.validation)
    if "class_weights" in run.data.train:  # "balanced" weights depend on the training samples
        class_weights = run.data.train["class_weights"]
        data = replace(data, train={**data.train, "class_weights": class_weights})
    objective = cast("Problem", problem).objective(data)

    def loss(model: Vector, buffers: Vector) -> float:
        metrics = objective.with_buffers(buffers).evaluate(model)
        return float(metrics[HELD_OUT_LOSS if HELD_OUT_LOSS in metrics else "loss"])

    return loss


@np.errstate(over="ignore", invalid="ignore")
def check_initial_loss(loss: ValidationLoss, model: Vector, buffers: Vector) -> None:
    """Raise ConfigError unless the initial model has a finite loss, before any device trains."""
    value = loss(model, buffers)
    if not math.isfinite(value):
        message = (
            f"[problem] validation gives the initial model a loss of {value}; "
            "check the samples for missing values, and the loss for log(0) or a division by 0"
        )
        raise ConfigError(message, key="problem.validation", code="not-finite")
