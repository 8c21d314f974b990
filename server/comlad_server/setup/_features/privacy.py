"""Set up [privacy]: its checks, its description, and the noisy local update."""

from collections.abc import Mapping
from typing import Any, cast

from comlad.errors import ConfigError, Notice
from comlad.experiment import Experiment
from comlad.rounds.privacy import NO_REPORTS, Privacy, check_delta, with_noise
from comlad_server.records import Totals
from comlad_server.setup._loaded import Feature
from comlad_server.stages import Method


class DifferentialPrivacy(Feature):
    @property
    def settings(self) -> Privacy:
        return cast("Privacy", self.experiment.privacy)

    def resolved(self) -> dict[str, Any]:
        return {"privacy": self.settings.resolved("simulated")}

    def check(self) -> None:
        self.settings.check_problem(self.experiment.problem)
        self.settings.check_objective(self.experiment.problem, self.run.objective)
        check_delta(self.settings.delta, self.run.sizes)
        if self.run.held_out_by_device:
            raise ConfigError(NO_REPORTS, key="--report", code="conflict")

    def check_local_devices(self) -> None:
        self.settings.check_simulated()

    def describe(self) -> list[str]:
        rounds = self.experiment.rounds
        devices = self.experiment.devices.participants
        dimension = self.run.objective.dimension
        lines = self.settings.describe(rounds, dimension, devices, self.run.sizes)
        return [f"privacy: {line}" for line in lines]

    @staticmethod
    def warnings(experiment: Experiment) -> list[Notice]:
        return cast("Privacy", experiment.privacy).warnings()

    def adapt(self, method: Method) -> Method:
        return with_noise(method, self.settings.simulated(self.experiment.rounds))

    def summary(self, samples: Mapping[int, int], totals: Totals) -> dict[str, Any]:
        return {"privacy": self.settings.guarantee(self.experiment.rounds)}
