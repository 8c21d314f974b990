"""The data of an experiment that a Byzantine device loads: its test set and all training data."""

from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import cast

import numpy as np

from comlad.algorithms.estimators import Vector
from comlad.config import error_context
from comlad.errors import ConfigError
from comlad.experiment._experiment import Experiment
from comlad.problems import Arrays, Data, Objective, Problem
from comlad.problems.datasets import (
    described_encoding,
    evaluation_data,
    is_on_devices,
    read_training_data,
)
from comlad.rounds import Secrets


class HeldOutEvaluator:
    """A `DeviceEvaluator` that measures models on the samples that devices hold out.

    Args:
        problem: A problem with data = "devices".
        held_out: The held-out samples of each device, by device ID.
        every: The number of rounds from one evaluation to the next.
    """

    def __init__(self, problem: Problem, held_out: Mapping[int, Arrays], every: int) -> None:
        assert is_on_devices(problem)
        encoding = described_encoding(problem)
        self._every = every
        self._objectives: dict[int, Objective] = {}
        for device, samples in held_out.items():
            data = evaluation_data(problem, encoding, samples, 1)
            self._objectives[device] = cast("Problem", problem).objective(data)

    def round_metrics(
        self, device: int, round: int, model: Vector, buffers: Vector
    ) -> Mapping[str, float]:
        if round % self._every != 0:
            return {}
        return self.final_metrics(device, model, buffers)

    @np.errstate(over="ignore", invalid="ignore")
    def final_metrics(self, device: int, model: Vector, buffers: Vector) -> Mapping[str, float]:
        if device not in self._objectives or not len(model):
            return {}
        objective = self._objectives[device].with_buffers(buffers)
        metrics = dict(objective.evaluate(model.astype(objective.dtype, copy=False)))
        # Prefer the held-out loss, which does not include the regularizer.
        metrics["loss"] = metrics.pop("held_out_loss", metrics["loss"])
        return metrics

    def has_local_tensors(self, device: int) -> bool:
        return False


def can_evaluate(problem: Problem) -> bool:
    """Return True if the server has samples on which to evaluate models."""
    return not is_on_devices(problem) or problem.test is not None


def secrets_of(experiment: Experiment, data_file: Path | None = None) -> Secrets:
    """The knowledge that an omniscient attacker has about a run of this experiment.

    `data_file` has the result of `encode_training_data`, and replaces the experiment's data source.
    """
    load_objective = partial(_load_all_data, experiment, data_file)
    return Secrets(experiment.seed, experiment.devices, load_objective)


def _load_all_data(experiment: Experiment, data_file: Path | None) -> Objective:
    if is_on_devices(experiment.problem):
        message = (
            'the attack needs the other devices\' data, which [problem] data = "devices" keeps '
            "private; choose an attack that uses only the device's own data, such as sign-flip"
        )
        raise ConfigError(message, key="attack", code="conflict")
    with error_context("[problem]"):
        data = experiment.load_data() if data_file is None else read_training_data(data_file)
        return experiment.loadable_problem.objective(Data(data.train, encoding=data.encoding))
