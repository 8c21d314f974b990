"""Complete a count of parameters from the model that a run of an experiment would train."""

from dataclasses import replace
from pathlib import Path

import numpy as np

from comlad.arrays.tensors import Layout, read_layout, total_size
from comlad.errors import ConfigError
from comlad.experiment.experiment import Experiment
from comlad.problems import PROBLEMS, Objective, Torch, as_launcher, runs_scripts
from comlad_cli.bandwidth.expected_sizes import usually_changing_buffers
from comlad_cli.bandwidth.traffic import Federation
from comlad_server.setup.prepare import load_objective


def like_own_model(given: Federation, experiment: Experiment) -> Federation:
    """Give a flat model the float type of the experiment's own model.

    If both have the same number of parameters, the own model is used with its tensors and buffers.

    Raises:
        ConfigError: A custom problem cannot be loaded, or a script's initial file is malformed.
    """
    problem = experiment.problem
    objective = _loaded_objective(experiment)
    if objective is not None:
        changing_buffers = len(objective.initial_buffers())
        own = Layout(
            parameters=objective.parameter_shapes() or {"weights": (objective.dimension,)},
            buffers={"buffers": (changing_buffers,)} if changing_buffers else {},
            integers={},
            dtype=np.dtype(objective.dtype).name,
        )
    elif runs_scripts(problem) and problem.initial and Path(problem.initial).exists():
        own = read_layout(Path(problem.initial))
        changing_buffers = usually_changing_buffers(own)
    else:
        is_float32 = runs_scripts(problem) or isinstance(problem, Torch)
        own = replace(given.layout, dtype="float32" if is_float32 else "float64")
        changing_buffers = 0

    if total_size(own.parameters) == total_size(given.layout.parameters):
        return Federation(own, given.devices, changing_buffers, objective)
    return replace(given, layout=replace(given.layout, dtype=own.dtype), own_objective=objective)


@as_launcher()
def _loaded_objective(experiment: Experiment) -> Objective | None:
    """The objective of a run; None for a script, or if its data is not here."""
    if experiment.uses_scripts:
        return None
    try:
        return load_objective(experiment)
    except ConfigError:
        if not PROBLEMS.is_builtin(experiment.problem):
            raise  # only its objective states its float type
        return None
