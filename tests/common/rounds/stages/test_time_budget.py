"""[local] budget_s: the update after fewer steps, its claim, and replays, snapshots and audits."""

import json
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from msgspec import structs
from support.expected_errors import raises
from support.feature_pairs import BASE, FEATURES
from support.long_cases import long_except
from support.overrides import with_assignments
from support.parity import is_replayed, run_simulated
from support.reply_samples import reply_to
from support.samples import exchanging, open_inbox, payloads_for, reject

from comlad.experiment.toml_tables import read_experiment
from comlad.rounds.stages.local_steps import Local
from comlad_cli.engines.inprocess.simulation import Simulation
from comlad_cli.output.text import describe_outcome
from comlad_server.monitoring.advice.before.simulation import simulation_warnings
from comlad_server.records.round_record import RoundRecord, model_sha256
from comlad_server.records.summary import Summary
from comlad_server.setup.prepare import prepare
from comlad_server.setup.prepared import PreparedRun

pytestmark = pytest.mark.central

BUDGET = "local.steps=4", "local.budget_s=0.4"
# Devices 0, 1 and 4 have time for one, three and two steps. Device 4 attacks.
SPEEDS = "network.compute_s=[1.0, 0.13, 0.01, 0.01, 0.2, 0.01, 0.01, 0.01, 0.01]"
PLAIN = FEATURES["local-steps"]
OPTIMIZER = FEATURES["diloco"]
CASES = {
    "plain": PLAIN,
    "several-subsets": [*PLAIN, *FEATURES["lad"]],
    "several-minibatches": [*PLAIN, *FEATURES["lad"], *FEATURES["minibatches"]],
    "sparseloco": FEATURES["sparseloco"],
    "round-robin": FEATURES["round-robin"],
    "partial-participation": [*OPTIMIZER, *FEATURES["partial-participation"]],
    "poisoned-data": [*OPTIMIZER, *FEATURES["label-flip"]],
    "omniscient": [*OPTIMIZER, *FEATURES["omniscient"]],
    "omniscient-and-late": [*OPTIMIZER, *FEATURES["omniscient"], "devices.deadline_s=0.5"],
}


def experiment(*assignments: str) -> PreparedRun:
    return prepare(read_experiment(with_assignments(BASE, assignments)))


def records(simulation: Simulation, rounds: int = 99) -> list[RoundRecord]:
    """Run rounds, and return their records as they are read from rounds.jsonl."""
    lines = []
    while not simulation.session.progress.is_over and simulation.session.state.round < rounds:
        lines.append(json.dumps(simulation.record(simulation.run_round()).to_json()))
    return [RoundRecord.from_text(line) for line in lines]


def digest(simulation: Simulation) -> str:
    records(simulation)
    return model_sha256(simulation.session.state.model)


def updates(prepared: PreparedRun, device: int) -> list[tuple[Any, Any]]:
    """The model of each round, and one device's dense update."""
    seen = []

    def observe(assignment: Any, payloads: Sequence[Any]) -> None:
        seen.append((assignment.model, payloads[device].values))

    records(Simulation(prepared, observe=observe))
    return seen


@pytest.mark.parametrize(
    ("step_seconds", "steps"), [(0.0, 10), (0.03, 10), (0.031, 9), (0.1, 3), (50.0, 1)]
)
def test_takes_the_steps_that_fit_and_at_least_one(step_seconds: float, steps: int) -> None:
    assert Local(10, budget_s=0.3).steps_in_budget(step_seconds) == steps


@pytest.mark.parametrize(("steps", "budget", "code"), [(1, 1, "conflict"), (2, 0, "invalid-value")])
def test_refuses_a_budget_that_cannot_apply(steps: int, budget: float, code: Any) -> None:
    with raises(code, "local.budget_s"):
        experiment(f"local.steps={steps}", f"local.budget_s={budget}")


@pytest.mark.parametrize(
    "name",
    long_except([name for name in CASES if name != "omniscient-and-late"], "several-minibatches"),
)
def test_a_budget_that_never_binds_changes_no_record(name: str) -> None:
    settings = *CASES[name], "local.steps=4", SPEEDS, "rounds=2"

    generous = records(Simulation(experiment(*settings, "local.budget_s=99")))

    assert generous == records(Simulation(experiment(*settings)))


@pytest.mark.long
@pytest.mark.parametrize("name", CASES)
def test_replay_and_snapshot_reproduce_the_model(name: str) -> None:
    prepared = experiment(*CASES[name], *BUDGET, SPEEDS, "network.compute_jitter=0.3")
    simulation = Simulation(prepared)
    found = records(simulation, 3)
    snapshot = simulation.snapshot()
    found += records(simulation)
    recorded = [record.participation for record in found]

    assert digest(Simulation(prepared, participation=recorded)) == digest(simulation)
    assert digest(Simulation(prepared, snapshot=snapshot)) == digest(simulation)
    if not name.endswith("caching"):
        unrecorded = [structs.replace(each, steps={}) for each in recorded]
        assert digest(Simulation(prepared, participation=unrecorded)) != digest(simulation)


@pytest.mark.parametrize("name", ["plain", "several-minibatches"])
def test_scales_the_sum_of_the_first_gradients(name: str) -> None:
    # All devices have time for two steps, each on `load` subsets.
    speed = f"network.compute_s={0.2 if name == 'plain' else 0.06}"
    settings = *CASES[name], "rounds=1", 'compressor={dtype="float64"}'

    ((_, cut),) = updates(experiment(*settings, *BUDGET, speed), 3)

    ((_, short),) = updates(experiment(*settings, "local.steps=2"), 3)
    assert np.array_equal(cut, 2 * short)


def test_warmup_follows_the_steps_that_were_taken() -> None:
    settings = (
        *BUDGET,
        "network.compute_s=0.2",
        "local.optimizer.warmup=7",
        "sampling.batch_size=99",
    )
    tables = exchanging(*settings, preset="diloco", rounds=4, coding={"tasks": "fixed"})
    prepared = prepare(read_experiment(tables))
    data = prepared.data.train
    z, labels = (data[name][-data["sizes"][4] :] for name in ("features", "targets"))

    momentum = np.zeros(200)
    done = 0
    for model, sent in updates(prepared, 4):
        y = model
        for _ in range(2):
            gradient = (z @ y - labels) @ z / len(z)
            done = done + 1
            momentum = 0.5 * momentum + gradient / max(1, np.linalg.norm(gradient))
            y = y - 0.01 * min(done / 7, 1) * momentum

        assert sent == pytest.approx(4 / 2 * (model - y), rel=1e-6)


def test_rounds_last_as_long_as_the_budget_or_the_slowest_step(tmp_path: Path) -> None:
    summary = run_simulated(experiment(*OPTIMIZER, *BUDGET, SPEEDS, "rounds=2"), tmp_path)

    assert summary["simulated_seconds"] == pytest.approx(2 * 1.0)
    assert summary["claimed"] == {
        str(device): {"cut_short": 2, "mean_steps": steps}
        for device, steps in {0: 1, 1: 3, 4: 2}.items()
    }
    assert "devices 0-1,4 stopped early; the slowest took 1.0 of 4" in describe_outcome(
        Summary.from_json(summary)
    )


@pytest.mark.parametrize(
    "settings",
    [pytest.param(PLAIN, marks=pytest.mark.long), [*OPTIMIZER, "local.optimizer.stateless=true"]],
)
def test_audits_catch_only_the_attacker(settings: list[str], tmp_path: Path) -> None:
    audit = "audit={per_round=9, closing=0}"
    prepared = experiment(*settings, *BUDGET, SPEEDS, audit, "rounds=2")

    summary = run_simulated(prepared, tmp_path)

    assert [each["device"] for each in summary["audit"]["caught"]] == [4]
    assert json.loads((tmp_path / "audits/0-4/finding.json").read_text())["steps"] == 2
    assert is_replayed(tmp_path)


def test_a_false_claim_fails_the_audit_and_never_changes_the_model() -> None:
    prepared = experiment(*PLAIN, *BUDGET, "devices.byzantine=0", "audit.per_round=9")
    results = []
    for claim in 0, 1:
        session = Simulation(prepared).session
        opened = session.open_round()
        for device, payload in enumerate(payloads_for(prepared, opened.plan)):
            sent = replace(payload, steps=claim * (device == 2))
            assert not opened.inbox.receive((device,), reply_to(opened.plan, [sent]))
        model = session.close_round(opened).state.model
        auditor: Any = next(hook for hook in session.hooks if hook.name == "audit")
        for computation in auditor.work_after_close():
            computation.function()
        results.append((model_sha256(model), [each.device for each in auditor.sanctions.findings]))

    assert results == [(results[0][0], []), (results[0][0], [2])]


@pytest.mark.parametrize(("settings", "claim"), [(BUDGET, 4), (BUDGET, 2**32 - 1), (BUDGET[:1], 2)])
def test_rejects_an_impossible_claim(settings: Sequence[str], claim: int) -> None:
    prepared = experiment(*PLAIN, *settings)
    inbox, plan, _ = open_inbox(prepared)
    sent = replace(payloads_for(prepared, plan)[0], steps=claim)

    reject(inbox, (0,), reply_to(plan, [sent]))

    assert [*inbox.replies.cohort.rejected] == [0]
    assert not inbox.replies.cohort.steps


def test_warns_if_simulated_steps_take_no_time() -> None:
    assert simulation_warnings(experiment(*BUDGET).experiment)
    assert not simulation_warnings(experiment(*BUDGET, SPEEDS).experiment)
