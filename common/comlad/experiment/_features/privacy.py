"""Set up [privacy]: its checks, its description, and the noisy local update."""

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any, Self

from comlad.errors import ConfigError
from comlad.experiment._experiment import Experiment
from comlad.experiment._features.base import Feature
from comlad.experiment._loaded import Loaded
from comlad.method import Method
from comlad.privacy import NO_REPORTS, Privacy, check_delta, with_noise
from comlad.problems import Objective
from comlad.runs import Totals


@dataclass(frozen=True)
class DifferentialPrivacy(Feature):
    settings: Privacy

    @classmethod
    def of(cls, experiment: Experiment) -> Self | None:
        return None if experiment.privacy is None else cls(experiment.privacy)

    def resolve(self, experiment: Experiment, objective: Objective) -> Experiment:
        return replace(experiment, privacy=self.settings.resolved("simulated"))

    def check(self, run: Loaded) -> None:
        self.settings.check_problem(run.experiment.problem)
        self.settings.check_objective(run.experiment.problem, run.objective)
        check_delta(self.settings.delta, run.sizes)
        if run.reporting:
            raise ConfigError(NO_REPORTS, key="--report", code="conflict")

    def check_local_devices(self, run: Loaded) -> None:
        self.settings.check_simulated()

    def describe(self, run: Loaded) -> list[str]:
        rounds, devices = run.experiment.rounds, run.experiment.devices.participants
        return self.settings.describe(rounds, run.objective.dimension, devices, run.sizes)

    def warnings(self, experiment: Experiment) -> list[str]:
        return self.settings.warnings()

    def adapt(self, run: Loaded, method: Method) -> Method:
        return with_noise(method, self.settings.simulated(run.experiment.rounds))

    def summary(self, run: Loaded, samples: Mapping[int, int], totals: Totals) -> dict[str, Any]:
        return {"privacy": self.settings.guarantee(run.experiment.rounds)}
