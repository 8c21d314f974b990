"""A round with too few valid updates is skipped only if a rollback may repair its model."""

from math import nan

import pytest
from support.audit_samples import auditor_of, finish, resume, with_lies

from comlad.errors import RoundError
from comlad_cli.engines.inprocess.simulation import Simulation
from comlad_server.records.findings import Finding
from comlad_server.setup.prepared import PreparedRun

SETTINGS = "devices.too_few=stop", "audit.per_round=5"


def ruined(*assignments: str) -> PreparedRun:
    """Device 1 is caught in round 1, after which all honest gradients exceed float64."""
    attack = 'attack={kind="constant", value=1e308, schedule={rounds=[1]}}'
    settings = *SETTINGS, "devices.byzantine=[1]", "step.learning_rate=1", attack
    return with_lies({}, *settings, *assignments)


def skipped_rounds(simulation: Simulation) -> list[int]:
    return [record.round for record in finish(simulation) if record.skipped]


def test_skips_the_round_after_a_ban_even_after_a_restart() -> None:
    first = Simulation(ruined())
    finish(first, until=2)
    resumed = resume(first, ruined())

    assert skipped_rounds(first) == skipped_rounds(resumed) == [2]


def test_skips_no_round_without_rollback() -> None:
    with pytest.raises(RoundError, match="round 2: "):
        finish(Simulation(ruined("audit.rollback=false")))


def test_skips_the_rounds_before_a_postdated_ban() -> None:
    """A restarted server dates the new ban after the acquittal that it has found on its disk."""
    simulation = Simulation(ruined())
    ban = Finding(1, round=2, kind="wrong", reason="")
    acquittal = Finding(1, round=3, kind="acquitted", reason="", is_ban=False)
    auditor_of(simulation).sanctions.resume([ban, acquittal])

    assert skipped_rounds(simulation) == [2, 3]
    assert simulation.session.totals.rollbacks[0].restored == 1


def test_skips_no_round_after_the_rollback() -> None:
    prepared = with_lies({(1, 0): -1, (2, 2): nan}, *SETTINGS, "devices.quorum=4")

    with pytest.raises(RoundError, match="round 2: "):
        finish(Simulation(prepared))
