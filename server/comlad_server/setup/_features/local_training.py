"""Set up [local]: its optimizer and its default learning rate."""

from dataclasses import replace
from typing import Any, cast

from comlad.algorithms.optimizers import Sgd, StepCapabilities
from comlad.config import error_context
from comlad.errors import ConfigError
from comlad.experiment import Experiment
from comlad_server.setup._loaded import Feature


class LocalSteps(Feature):
    def resolved(self) -> dict[str, Any]:
        local = self.experiment.local
        step = sgd_step(self.experiment)
        local.import_optimizer()
        if local.optimizer is not None:
            with error_context("[local] optimizer"):
                optimizer = local.optimizer.resolved(self.experiment.rounds)
            return {"local": replace(local, optimizer=optimizer)}
        if self.experiment.uses_scripts or local.learning_rate:
            return {}
        if step is None:
            message = "set [local] learning_rate; it has a default only if [step] kind is sgd"
            raise ConfigError(message, key="local.learning_rate", code="missing")
        return {"local": replace(local, learning_rate=step.learning_rate)}


def sends_model_changes(experiment: Experiment) -> bool:
    """Return True if an update is a model difference instead of a gradient."""
    return experiment.local.optimizer is not None or experiment.uses_scripts


def sgd_step(experiment: Experiment) -> Sgd | None:
    """The server's step, if it has the learning rate and the momentum of SGD."""
    step = experiment.step
    return cast("Sgd", step) if StepCapabilities.of(step).like_sgd else None
