"""Set up a run with a backdoor trigger, in [attack] or in [evaluation]."""

from collections.abc import Iterator

import numpy as np

from comlad.algorithms.attacks import AttackCapabilities
from comlad.config import error_context
from comlad.errors import ConfigError, Notice
from comlad.experiment import Experiment, can_evaluate
from comlad_server.setup._loaded import Feature
from comlad_server.stages import Method

# A trigger has a brightness of at most 1, so it is nearly invisible in images whose pixels exceed
# this value. The pixels of normalized images reach about 3.
_MAX_PIXEL = 10


class Backdoors(Feature):
    def check(self) -> None:
        experiment = self.experiment
        trigger = self.experiment.trigger
        assert trigger is not None
        attack_trigger = getattr(experiment.attack, "trigger", None)
        if attack_trigger is not None and attack_trigger != trigger:
            message = "[evaluation] trigger differs from [attack] trigger; set only one of them"
            raise ConfigError(message, key="evaluation.trigger", code="conflict")

        table = "[evaluation]" if experiment.evaluation.trigger else "[attack]"
        with error_context(table):
            size = trigger.size(self.run.objective)
            if getattr(experiment.problem, "unit_rows", False):
                message = "a trigger cannot be added to normalized rows; remove problem.unit_rows"
                raise ConfigError(message, key="trigger", code="conflict")
            if AttackCapabilities.of(experiment.attack).divides_trigger and size < 2:
                message = "the trigger must have at least two pixels, columns or tokens to divide"
                example = "for a table, set trigger.columns = [0, 1]"
                raise ConfigError(f"{message}; {example}", key="trigger", code="conflict")

    @staticmethod
    def warnings(experiment: Experiment) -> Iterator[Notice]:
        if not can_evaluate(experiment.problem):
            yield Notice(
                "backdoor-not-measured",
                "the server cannot measure attack_success_rate without data; set problem.test",
            )

    def method_warnings(self, method: Method) -> Iterator[Notice]:
        data = self.run.all_data
        encoding = data.encoding
        samples = data.train or data.held_out
        pixels = samples.get("features")
        if encoding is None or pixels is None:
            return
        is_image = len(encoding.shape) != 1
        if not is_image or encoding.scales or pixels.dtype == np.uint8:
            return

        largest = pixels.max(initial=0)
        if largest > _MAX_PIXEL:
            yield Notice(
                "trigger-invisible",
                "the trigger is nearly invisible, because its brightness is at most 1 and "
                f"pixels reach {largest:.3g}; store the images as uint8, or scale them to [0, "
                "1]",
            )
