"""Set up [local]: its optimizer and its default learning rate."""

from dataclasses import replace
from typing import cast

from comlad.algorithms.optimizers import Sgd, StepCapabilities
from comlad.config.checks import error_context
from comlad.errors import ConfigError
from comlad.experiment.experiment import Experiment


def with_local_defaults(experiment: Experiment) -> Experiment:
    """Fill in the defaults of [local], for an experiment that trains locally."""
    local = experiment.local
    local.import_optimizer()
    if local.optimizer is not None:
        with error_context("[local] optimizer"):
            optimizer = local.optimizer.resolved(experiment.rounds)
        return replace(experiment, local=replace(local, optimizer=optimizer))
    if experiment.uses_scripts or local.learning_rate:
        return experiment

    if not StepCapabilities.of(experiment.step).like_sgd:
        message = "set [local] learning_rate; it has a default only if [step] kind is sgd"
        raise ConfigError(message, key="local.learning_rate", code="missing")
    learning_rate = cast("Sgd", experiment.step).learning_rate
    return replace(experiment, local=replace(local, learning_rate=learning_rate))


def sends_model_changes(experiment: Experiment) -> bool:
    """Return True if an update is a model difference instead of a gradient."""
    return experiment.local.optimizer is not None or experiment.uses_scripts
