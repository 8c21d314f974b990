"""Promise 4 for metrics: attackers can neither cause a bad verdict nor hide one.

All scripts of a run report a loss with the same course: it falls, it rises, or it collapses at the
end. The tactic "false metrics" replaces the attackers' reports, and thereby invents peaks.
"""

from collections.abc import Callable

import numpy as np

from comlad_server.records.round_record import RoundRecord, model_sha256
from comlad_server.records.summary import Summary
from simulator.scenario import Scenario

# The round whose loss a script reports for the final model.
FINAL_ROUND = 1000


def reported_loss(scenario: Scenario, device: int, round: int) -> float:
    """The loss that a device's script reports for the model of a round."""
    course = _course(scenario)
    trend = (1 + round) ** (1 if course == "rises" else -1)
    if course == "collapses" and round == FINAL_ROUND:
        trend = 0.9  # better than the initial model, so that only the peak reveals the collapse
    return float((1 + device) * trend)


def _course(scenario: Scenario) -> str:
    seed: int = scenario.tables["seed"]
    return ("rises", "falls", "collapses")[seed % 3]


class VerdictOracle:
    """Compares each verdict with the loss of the honest scripts."""

    def __init__(self, scenario: Scenario, violate: Callable[[str], None]) -> None:
        self._scenario = scenario
        self._violate = violate
        self._reporters: dict[int, set[int]] = {}  # the devices with a score, by round

    def recorded(self, record: RoundRecord) -> None:
        self._reporters[record.round] = set(record.participation.reports)

    def judged(self, summary: Summary, honest: set[int]) -> None:
        verdict = summary.verdict
        assert verdict is not None
        # The median of sparse updates can be zero in every round. The initial model is all zeros.
        is_unchanged = summary.model_sha256 == model_sha256(np.zeros(self._scenario.dimension))
        if is_unchanged and verdict.exit_status == 0:
            self._violate(f"the model has never changed, but the verdict is {verdict}")
        if verdict.kind == "diverged" or (verdict.kind == "untrained" and not is_unchanged):
            self._violate(f"the honest devices have trained, but the verdict is {verdict}")
        if not self._scenario.uses_scripts or verdict.exit_status:
            return

        course = _course(self._scenario)
        expected = "trained" if course == "falls" else "worse"
        if verdict.kind == "worse" != expected:
            self._violate(f"every honest loss has fallen, but the verdict is {verdict}")
        last_reporters = {
            device
            for device, claims in summary.claimed.items()
            if claims.get("round") == summary.rounds
        }
        witnesses = honest & self._reporters.get(0, set()) & last_reporters
        if course == "collapses":
            witnesses &= set().union(*(ids for round, ids in self._reporters.items() if round > 0))
        f = summary.experiment["devices"].get("tolerate") or len(self._scenario.attackers)
        if witnesses == honest and len(honest) > f and verdict.kind != expected:
            self._violate(f"all honest devices show {expected!r}, but the verdict is {verdict}")
