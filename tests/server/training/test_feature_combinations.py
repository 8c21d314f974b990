"""Weights, client sampling and local training keep their meaning next to other features."""

from typing import Any

import numpy as np
import pytest
from support.samples import accept, first_plan, small

from comlad.config.overrides import parse_overrides
from comlad.experiment.toml_tables import changed_tables
from comlad.rounds.device import device_messages
from comlad.rounds.plan import ServerState
from comlad.rounds.states import DeviceStates
from comlad_cli.engines.inprocess.simulation import Simulation
from comlad_server.setup.prepared import PreparedRun
from comlad_server.training.replies import Replies
from comlad_server.training.round import aggregate_and_step, plan_round

PLAIN: dict[str, Any] = {"coding": None, "compressor": None, "attack": None}


def weighted(sizes: list[int], **changes: Any) -> PreparedRun:
    problem = {"kind": "softmax-regression", "split": "iid", "weights": "samples", "sizes": sizes}
    return small(problem=problem, **PLAIN | changes)


@pytest.mark.parametrize("last", [100, 101])
def test_krum_withstands_a_missing_device_even_if_the_weights_are_equal(last: int) -> None:
    devices = {"count": 7, "tolerate": 2}
    krum = {"kind": "krum"}
    prepared = weighted([100] * 5 + [last, 100], devices=devices, aggregator=krum)
    coordinator = prepared.coordinator()
    coordinator.open(0)
    plan = first_plan(prepared)
    replies = Replies(prepared.method, plan, coordinator)
    payloads, _ = device_messages(prepared.device_group(), plan.assignment_for(range(7)), {})
    for device, payload in enumerate(payloads[:6]):
        assert payload is not None
        accept(replies, device, payload.value_bytes, payload.index_bytes)

    _, outcome = aggregate_and_step(ServerState(0, plan.model), replies, coordinator.close())

    assert outcome.skipped is None


@pytest.mark.parametrize("kind", ["ipm", "mimic", "min-max"])
def test_an_omniscient_attack_survives_a_round_without_honest_devices(kind: str) -> None:
    devices = {"count": 9, "byzantine": [0, 1, 2, 3], "per_round": 2}
    changes = {"devices": devices, "attack": {"kind": kind}, "aggregator": {"kind": "median"}}
    simulation = Simulation(small("rounds=30", **PLAIN | changes))

    drawn = (simulation.run_round().opened.plan.participants or () for _ in range(30))

    assert any(max(participants) < 4 for participants in drawn)


def test_an_attacker_alone_simulates_error_feedback_into_the_model() -> None:
    prepared = small(
        devices={"count": 5, "byzantine": [0]},
        coding=None,
        estimator={"kind": "ef14", "into": "model"},
        compressor={"kind": "top-k", "keep": 2},
        local={"steps": 2, "optimizer": {"kind": "sgd", "learning_rate": 1e-4}},
        attack={"kind": "ipm", "replaces": "update"},
    )

    def attacks(slots: list[int]) -> list[bytes]:
        group = prepared.device_group().select_slots(slots)
        sent = []
        states: DeviceStates = {}
        for round in range(3):
            plan = plan_round(prepared.method, ServerState(round, prepared.initial_model()))
            (payload, *_), states = device_messages(group, plan.assignment_for(slots), states)
            assert payload is not None
            sent.append(bytes(payload.value_bytes))
        return sent

    assert attacks([0]) == attacks([*range(5)])


def test_the_gradient_norm_is_that_of_the_weighted_objective() -> None:
    changes = {"devices": {"count": 2}, "aggregator": None, "evaluation": {"gradients": True}}
    prepared = weighted([500, 10], **changes)
    model = prepared.initial_model()
    large, tiny = prepared.objective.gradients(model, np.arange(2))

    norm = prepared.evaluate(model)["gradient_norm"]

    assert norm == pytest.approx(np.linalg.norm(500 * large + 10 * tiny) / 510)


@pytest.mark.parametrize("steps", [1, 5])
def test_only_an_estimate_of_a_gradient_has_an_estimate_error(steps: int) -> None:
    changes = {"estimator": {"kind": "ef21"}, "evaluation": {"gradients": True}}
    simulation = Simulation(small(f"local.steps={steps}", "devices.byzantine=0", **PLAIN | changes))

    metrics = simulation.record(simulation.run_round()).metrics

    assert ("estimate_error" in metrics) == (steps == 1)


def test_keeps_the_tolerance_if_the_listed_attackers_no_longer_exist(tmp_path: Any) -> None:
    tables = {"devices": {"count": 10, "byzantine": [8, 9]}}

    changed = changed_tables(
        tables, parse_overrides(["devices.byzantine=0", "devices.count=8", "kind=x"]), tmp_path
    )

    assert changed["devices"]["tolerate"] == 2
