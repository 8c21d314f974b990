"""The secrets of an experiment that a Byzantine device loads: the seed and all training data."""

from functools import partial
from pathlib import Path

from comlad.config.checks import error_context
from comlad.experiment.experiment import Experiment
from comlad.problems import Data, Objective
from comlad.problems.datasets import read_training_data
from comlad.rounds.roles import Secrets


def secrets_of(experiment: Experiment, data_file: Path | None = None) -> Secrets:
    """The knowledge that an omniscient attacker has about a run of this experiment.

    `data_file` has the result of `encode_training_data`, and replaces the experiment's data source.
    """
    load_objective = partial(_load_all_data, experiment, data_file)
    return Secrets(experiment.seed, experiment.devices, load_objective)


def _load_all_data(experiment: Experiment, data_file: Path | None) -> Objective:
    with error_context("[problem]"):
        data = experiment.load_data() if data_file is None else read_training_data(data_file)
        return experiment.loadable_problem.objective(Data(data.train, encoding=data.encoding))
