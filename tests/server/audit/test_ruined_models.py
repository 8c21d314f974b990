"""A round with too few valid updates is skipped only if a rollback may repair its model."""

from dataclasses import dataclass, replace
from math import inf

import pytest
from support.samples import small

from comlad.algorithms.attacks import View
from comlad.algorithms.estimators import Vector
from comlad.errors import RoundError
from comlad_lab.engines.inprocess import Simulation
from comlad_server.audit import Auditor
from comlad_server.records import Finding
from comlad_server.setup import PreparedRun, prepare


def ruined(*assignments: str) -> PreparedRun:
    """Device 1 is caught in round 1, after which all honest gradients exceed float64."""
    return small(
        *assignments,
        rounds=4,
        devices={"count": 5, "byzantine": [1], "too_few": "stop"},
        coding=None,
        compressor=None,
        aggregator={"kind": "mean"},
        attack={"kind": "constant", "value": 1e308, "schedule": {"rounds": [1]}},
        step={"learning_rate": 1},
        evaluation={"every": 100},
        audit={"per_round": 5, "closing": 0},
    )


def skipped_rounds(simulation: Simulation, until: float = inf) -> list[int]:
    session = simulation.session
    skipped = []
    while not session.progress.is_over and session.state.round < until:
        record = simulation.record(simulation.run_round())
        if record.skipped:
            skipped.append(record.round)
    return skipped


def test_skips_the_round_after_a_ban_even_after_a_restart() -> None:
    first = Simulation(ruined())
    skipped_rounds(first, until=2)
    resumed = Simulation(ruined(), snapshot=first.snapshot())

    assert skipped_rounds(first) == skipped_rounds(resumed) == [2]


def test_skips_no_round_without_rollback() -> None:
    simulation = Simulation(ruined("audit.rollback=false"))

    with pytest.raises(RoundError, match="round 2: "):
        skipped_rounds(simulation)


def test_skips_the_rounds_before_a_postdated_ban() -> None:
    """A restarted server dates the new ban after the acquittal that it has found on its disk."""
    simulation = Simulation(ruined())
    auditor = next(hook for hook in simulation.session.hooks if isinstance(hook, Auditor))
    ban = Finding(1, round=2, kind="wrong", reason="")
    acquittal = Finding(1, round=3, kind="acquitted", reason="", out=False)
    auditor.sanctions.resume([ban, acquittal])

    assert skipped_rounds(simulation) == [2, 3]
    assert simulation.session.totals.rollbacks[0].restored == 1


@dataclass(frozen=True)
class LieThenInvalid:
    """Device 1 lies in round 0, and device 2 sends an invalid reply in round 2."""

    def __call__(self, view: View) -> Vector:
        factors = {(1, 0): -1.0, (2, 2): inf}
        return factors.get((view.device, view.round), 1.0) * view.honest


def test_skips_no_round_after_the_rollback() -> None:
    settings = "devices.byzantine=[1, 2]", "devices.quorum=4", "step.learning_rate=1e-4"
    experiment = replace(
        ruined(*settings, 'attack={kind="zero"}').experiment, attack=LieThenInvalid()
    )

    with pytest.raises(RoundError, match="round 2: "):
        skipped_rounds(Simulation(prepare(experiment)))
