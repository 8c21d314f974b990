"""Set up `rounds = 0`: the run evaluates its initial model, and trains nothing."""

from collections.abc import Iterator

from comlad.errors import ConfigError, Notice
from comlad.experiment import Experiment
from comlad.problems.datasets import is_on_devices
from comlad_server.setup._loaded import Feature
from comlad_server.setup._start import held_out_warnings


class EvaluationOnly(Feature):
    @staticmethod
    def warnings(experiment: Experiment) -> Iterator[Notice]:
        start_from = experiment.start_from
        if start_from is None and not experiment.uses_scripts:
            yield Notice(
                "evaluating-initial-model",
                "rounds = 0 evaluates the problem's initial model; to evaluate a trained "
                "model, set start_from to the directory of its run",
            )
        if start_from is not None and is_on_devices(experiment.problem):
            yield from held_out_warnings(start_from, experiment.problem, experiment.seed)

    def check_local_devices(self) -> None:
        run = self.run
        if is_on_devices(self.experiment.problem) and not run.held_out_by_device:
            message = (
                "rounds = 0 evaluates the model on the devices' held-out samples; add --report"
            )
            raise ConfigError(message, key="--report", code="missing")
