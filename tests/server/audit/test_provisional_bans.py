"""A mistaken ban is provisional, and leaves no step in the model."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest
from support.audit_samples import auditor_of, finish, resume
from support.miscomputing import at_first, miscompute
from support.parity import is_replayed, run_simulated
from support.samples import small, with_estimator

from comlad_cli.engines.inprocess.simulation import Simulation
from comlad_server.setup.prepared import PreparedRun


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


@pytest.mark.parametrize(("kind", "wrong_count"), [("plain", 1), ("rosdhb", 3)])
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


def test_resumes_to_the_same_model_in_every_round_around_an_acquittal(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    settings = "network.compute_s=1", "devices.per_round=6", "audit.per_round=6", "rounds=4"
    prepared = audited(*settings, **with_estimator("rosdhb"))

    def start_with_fault() -> Simulation:
        miscompute(monkeypatch, at_first(2, device=3, round=2), "verifier")
        # A resumed search recomputes the accused reply twice, and must repeat the mistake.
        miscompute(monkeypatch, at_first(2, device=3, round=2), "history")
        return Simulation(prepared)

    whole = start_with_fault()
    finish(whole)
    resumed = start_with_fault()

    for stop in range(3, 7):
        finish(resumed, until=stop)
        resumed = resume(resumed, prepared)
    finish(resumed)

    assert auditor_of(resumed).sanctions.findings[-1].kind == "acquitted"
    np.testing.assert_array_equal(resumed.session.state.model, whole.session.state.model)
