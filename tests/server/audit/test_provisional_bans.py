"""A mistaken ban is provisional, and leaves no step in the model."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest
from support.miscomputing import at_first, miscompute
from support.parity import is_replayed, run_simulated
from support.samples import small, with_estimator

from comlad_lab.engines.inprocess import Simulation
from comlad_server.audit import Auditor
from comlad_server.records import Finding
from comlad_server.setup import PreparedRun


def audited(*assignments: str, **changes: Any) -> PreparedRun:
    """Seven honest devices with f = 2, whose replies are all audited."""
    own = {
        "rounds": 6,
        "devices": {"count": 7, "tolerate": 2},
        "aggregator": {"before": [{"kind": "arc"}]},
        "attack": None,
        "audit": {"per_round": 7, "closing": 1},
    }
    return small(*assignments, **own | changes)


def run_until(simulation: Simulation, round: int | None = None) -> None:
    """Run the rounds before `round`; by default, run all."""
    session = simulation.session
    while not session.progress.is_over and session.state.round != round:
        simulation.record(simulation.run_round())


def auditor_of(simulation: Simulation) -> Auditor:
    return next(hook for hook in simulation.session.hooks if isinstance(hook, Auditor))


@pytest.mark.parametrize(("kind", "wrong_count"), [("plain", 1), ("plain", 3), ("rosdhb", 2)])
def test_an_acquittal_discards_the_rounds_since_the_ban(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, kind: str, wrong_count: int
) -> None:
    miscompute(monkeypatch, at_first(wrong_count, device=3, round=2))

    audit = run_simulated(audited(**with_estimator(kind)), tmp_path)["audit"]

    assert [each["kind"] for each in audit["caught"]] == ["wrong", "acquitted"]
    discarded: set[int] = set()
    for rollback in audit["rollbacks"]:
        if rollback["discarded"]:
            discarded.update(range(rollback["restored"], rollback["round"] + 1))
    assert discarded.issuperset(range(3, audit["caught"][-1]["round"] + 1))
    assert is_replayed(tmp_path)


@pytest.mark.parametrize("stop", [3, 4, 5, 6])
@pytest.mark.parametrize(
    "assignments", [(), ("network.compute_s=1", "devices.per_round=6", "audit.per_round=6")]
)
def test_resumes_to_the_same_model_around_an_acquittal(
    monkeypatch: pytest.MonkeyPatch, assignments: tuple[str, ...], stop: int
) -> None:
    prepared = audited(*assignments, **with_estimator("rosdhb"))

    def start_with_fault() -> Simulation:
        miscompute(monkeypatch, at_first(2, device=3, round=2), "_verifier")
        # A resumed search recomputes the accused reply twice, and must repeat the mistake.
        miscompute(monkeypatch, at_first(2, device=3, round=2), "_history")
        return Simulation(prepared)

    whole = start_with_fault()
    run_until(whole)
    stopped = start_with_fault()
    run_until(stopped, stop)

    resumed = Simulation(prepared, snapshot=stopped.snapshot())
    run_until(resumed)

    assert auditor_of(resumed).sanctions.findings[-1].kind == "acquitted"
    np.testing.assert_array_equal(resumed.session.state.model, whole.session.state.model)


@pytest.mark.parametrize(
    "assignment", ["audit.rollback=false", "audit.history_mb=0", "devices.quorum=5"]
)
def test_confirms_at_once_if_a_mistaken_ban_could_not_be_undone(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, assignment: str
) -> None:
    """With the quorum, two silent attackers could block the round that leads to the acquittal."""
    miscompute(monkeypatch, at_first(1, device=3, round=2))

    summary = run_simulated(audited(assignment), tmp_path)

    assert not summary["audit"]["caught"]


def test_the_mistakes_of_an_earlier_process_do_not_stop_a_restart() -> None:
    prepared = audited("devices.tolerate=3")
    stopped = Simulation(prepared)
    with pytest.MonkeyPatch.context() as patch:
        miscompute(patch, lambda device, *_: device < 3)
        run_until(stopped, 1)
    resumed = Simulation(prepared, snapshot=stopped.snapshot())
    assert len(resumed.session.coordinator.roster.banned) == 3

    auditor_of(resumed).sanctions.confirm_after_restart(1)

    assert not resumed.session.coordinator.roster.banned


def test_a_restart_does_not_lift_a_ban_that_follows_an_acquittal(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    miscompute(monkeypatch, at_first(1, device=3, round=0))
    simulation = Simulation(audited())
    run_until(simulation, 1)
    sanctions = auditor_of(simulation).sanctions
    acquittal = Finding(3, round=1, kind="acquitted", reason="", out=False)
    second_ban = Finding(3, round=4, kind="earlier", reason="")

    sanctions.resume([acquittal, second_ban])
    sanctions.confirm_after_restart(1)

    assert sanctions.final_bans == [second_ban]
