"""Set up `rounds = 0`: the run evaluates its initial model, and trains nothing."""

from comlad.errors import ConfigError
from comlad.problems.datasets import is_on_devices
from comlad_server.setup._loaded import Feature


class EvaluationOnly(Feature):
    def check_local_devices(self) -> None:
        run = self.run
        if is_on_devices(self.experiment.problem) and not run.held_out_by_device:
            message = (
                "rounds = 0 evaluates the model on the devices' held-out samples; add --report"
            )
            raise ConfigError(message, key="--report", code="missing")
