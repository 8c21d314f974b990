"""Set up [privacy]: its checks, its description, and the noisy local update."""

from typing import Any, cast

import numpy as np
from msgspec import structs

from comlad.errors import ConfigError, Notice
from comlad.experiment import Experiment
from comlad.rounds.privacy import NO_REPORTS, Privacy, check_delta, epsilon_of, with_noise
from comlad_server.records import JobSummary, PrivacyBudget, PrivacyGuarantee
from comlad_server.setup._loaded import Feature, RunOutcome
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

    def summary(self, summary: JobSummary, run: RunOutcome) -> JobSummary:
        guarantee = _guarantee(self.settings, self.experiment.rounds, run.sent_rounds)
        return structs.replace(summary, privacy=guarantee)


def _guarantee(privacy: Privacy, rounds: int, sent: int) -> PrivacyGuarantee:
    """Describe the guarantee and its limits.

    Args:
        privacy: The [privacy] table.
        rounds: T, the number of rounds for which the noise was calibrated.
        sent: The largest number of rounds that the server has sent to any device. If it exceeds T,
            the result has the correspondingly larger ε, and the original budget is `planned`.
    """
    sigma = privacy.sigma(rounds)
    epsilon = privacy.epsilon
    planned = None
    if sent > rounds:
        planned = PrivacyBudget(epsilon, rounds)
        mu = sent**0.5 / sigma
        epsilon = float(np.ceil(1e4 * epsilon_of(mu, privacy.delta)) / 1e4)  # rounded up

    everybody = "the server, other devices, readers of the model"
    return PrivacyGuarantee(
        mode=privacy.mode,
        epsilon=epsilon,
        rounds=max(rounds, sent),
        planned=planned,
        delta=privacy.delta,
        unit="record",
        neighbours="one record replaced by an empty one",
        against=everybody if privacy.is_protected else "nobody",
        clip=privacy.clip,
        noise=sigma,
        sampling="all records",
        not_covered=[
            "choices made by looking at the data",
            "time that a device takes",
            "earlier runs without a ledger",
            "other runs (the ledgers add them)",
            "the number of records and the columns",
            "the server's own samples",
        ],
    )
