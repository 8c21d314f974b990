"""A forged private state is caught, even if its round was not audited."""

from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from support.loopback import loopback_server
from support.notices import codes
from support.parity import run_simulated
from support.samples import fresh_rng, small, with_estimator
from support.summaries import session_summary
from support.withholding import withhold

from comlad.algorithms.estimators import LAST_MODEL
from comlad.rounds import DeviceState, device_messages
from comlad_lab.commands.verify import verify
from comlad_lab.engines.inprocess import Simulation
from comlad_server.records import Participation
from comlad_server.setup import PreparedRun

PRIVATE_STATES = "momentum", "ef14", "ef21-sgdm", "byz-dm21", "byz-vr-dm21", "byz-dasha-page"


def unaudited(kind: str, *assignments: str) -> PreparedRun:
    """Five honest devices, whose replies are never drawn for an audit."""
    audit = {"per_round": 1e-9, "closing": 0}
    own = {"rounds": 8, "aggregator": {"before": [{"kind": "arc"}]}, "attack": None, "audit": audit}
    devices = "devices.byzantine=0", "devices.tolerate=1"
    return small(*devices, *assignments, **own | with_estimator(kind))


def forge(monkeypatch: pytest.MonkeyPatch, module: str, factor: float, round: int = 3) -> None:
    """Make device 2 multiply its private state after its honest reply to a round."""

    def messages(group: Any, assignment: Any, *arguments: Any) -> Any:
        payloads, after = device_messages(group, assignment, *arguments)
        if assignment.round != round or 2 not in group.devices:
            return payloads, after
        shared = *group.method.estimator.replicated, LAST_MODEL
        state = {k: x if k in shared else factor * x for k, x in after[2].estimator.items()}
        return payloads, {**after, 2: DeviceState(state, {})}

    monkeypatch.setattr(f"{module}.device_messages", messages)


def caught(summary: dict[str, Any]) -> list[tuple[int, str]]:
    return [(each["device"], each["kind"]) for each in summary["audit"]["caught"]]


def finish(simulation: Simulation) -> dict[str, Any]:
    while not simulation.session.progress.is_over:
        simulation.record(simulation.run_round())
    return session_summary(simulation.session)


@pytest.mark.parametrize(
    ("kind", "factor", "lookback"),
    [
        ("momentum", -1000, 2),
        ("ef14", 1 + 1e-3, 0),
        ("ef21-sgdm", 1 + 1e-3, 0),
        ("byz-dm21", -1000, 2),
        ("byz-vr-dm21", 1 + 1e-3, 0),
        ("byz-dasha-page", -1000, 2),
    ],
)
def test_catches_a_forged_state(
    monkeypatch: pytest.MonkeyPatch, kind: str, factor: float, lookback: float
) -> None:
    forge(monkeypatch, "comlad_lab.engines.inprocess._simulated_devices", factor)

    summary = finish(Simulation(unaudited(kind, f"audit.lookback={lookback}")))

    assert caught(summary) == [(2, "earlier")]
    assert "round 4" in summary["audit"]["caught"][0]["reason"]


@pytest.mark.parametrize(
    ("factor", "expected", "restored"), [(1, [(2, "overdue")], None), (1.001, [(2, "earlier")], 4)]
)
def test_looks_back_at_a_device_that_withholds_its_state(
    monkeypatch: pytest.MonkeyPatch,
    factor: float,
    expected: list[tuple[int, str]],
    restored: int | None,
) -> None:
    withhold(monkeypatch, device=2, when=lambda round: round >= 5)
    forge(monkeypatch, "comlad_lab.engines.inprocess._simulated_devices", factor)

    simulation = Simulation(unaudited("momentum", "audit.lookback=1e9"))
    for _ in range(5):
        simulation.record(simulation.run_round())
    auditor: Any = next(hook for hook in simulation.session.hooks if hook.name == "audit")
    auditor.settings = replace(auditor.settings, per_round=5)

    summary = finish(simulation)

    assert caught(summary) == [(2, "unanswered"), *expected]
    assert [each["restored"] for each in summary["audit"]["rollbacks"]] == [restored]


@pytest.mark.long
def test_catches_it_over_a_network_as_in_one_process(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    prepared = unaudited("byz-dm21", "audit.keep_replies=true")
    for module in (
        "comlad_lab.engines.inprocess._simulated_devices",
        "comlad_device.client._trainer",
    ):
        forge(monkeypatch, module, -1000)

    with loopback_server(prepared, tmp_path) as server, server.devices([0, 1, 3, 4]):
        server.connect([2])
        networked = server.finish()

    simulated = run_simulated(prepared, tmp_path / "simulated")
    assert caught(networked) == [(2, "earlier")]
    assert networked["model_sha256"] == simulated["model_sha256"]
    assert "all from devices that audits caught" in list(verify(server.out, 99))[-1]


@pytest.mark.parametrize(("build", "expected"), [(None, [(2, "earlier")]), ("numpy 1.26.0", [])])
def test_looks_back_after_a_restart_only_with_the_same_build(
    monkeypatch: pytest.MonkeyPatch, build: str | None, expected: Any
) -> None:
    forge(monkeypatch, "comlad_lab.engines.inprocess._simulated_devices", -1000)
    first = Simulation(prepared := unaudited("byz-dm21"))
    for _ in range(4):
        first.record(first.run_round())
    if build:
        monkeypatch.setattr("comlad_server.audit._lookback.describe_build", lambda: build)

    summary = finish(Simulation(prepared, snapshot=first.snapshot()))

    assert caught(summary) == expected
    assert ("audit-lookback-off" in codes(summary)) == (build is not None)


def test_stays_off_after_an_upgrade_of_comlad(monkeypatch: pytest.MonkeyPatch) -> None:
    """A new version may round differently, so that honest devices would look like this forger."""
    forge(monkeypatch, "comlad_lab.engines.inprocess._simulated_devices", -1000)
    first = Simulation(prepared := unaudited("byz-dm21"))
    first.record(first.run_round())
    monkeypatch.setattr("comlad_server.audit._lookback.__version__", "99")

    summary = finish(Simulation(prepared, snapshot=first.snapshot()))

    assert not caught(summary)
    assert "audit-lookback-off" in codes(summary)


def test_stays_off_after_rounds_with_a_different_build(monkeypatch: pytest.MonkeyPatch) -> None:
    forge(monkeypatch, "comlad_lab.engines.inprocess._simulated_devices", -1000)
    prepared = unaudited("byz-dm21")
    snapshot = None
    for build in ("numpy 2", "numpy 1", "numpy 2"):
        monkeypatch.setattr("comlad_server.audit._lookback.describe_build", partial(str, build))
        simulation = Simulation(prepared, snapshot=snapshot)
        simulation.record(simulation.run_round())
        snapshot = simulation.snapshot()

    assert not caught(finish(simulation))


@pytest.mark.long
@pytest.mark.parametrize("quorum", [1, 4])
@pytest.mark.parametrize("kind", PRIVATE_STATES)
def test_accuses_no_device_after_lost_states_or_skipped_rounds(kind: str, quorum: int) -> None:
    rng = fresh_rng()

    def some() -> frozenset[int]:
        return frozenset(np.flatnonzero(rng.random(5) < 0.25).tolist())

    participation = [Participation(some(), recovered=some()) for _ in range(30)]
    skips = f"devices.quorum={quorum}", "devices.too_few=skip"
    prepared = unaudited(kind, "audit.lookback=0", "rounds=30", *skips)
    simulation = Simulation(prepared, participation=participation)

    assert not caught(finish(simulation))
    assert quorum == 1 or simulation.session.totals.skipped > 3
