"""A device adds large gradients as it computes them, with the same result."""

import tracemalloc
from dataclasses import replace
from typing import Any

import pytest
from support.samples import first_plan

from comlad.experiment.toml_tables import read_experiment
from comlad.rounds.device import device_messages
from comlad_server.setup.prepare import prepare
from comlad_server.setup.prepared import PreparedRun

LIMIT = "comlad.rounds.stages.running_sums._MAX_VALUES_AT_ONCE"
LOCAL_TABLES: dict[str, dict[str, Any]] = {
    "gradients": {},
    "local steps": {"steps": 3, "learning_rate": 0.01},
    "time budget": {"steps": 3, "learning_rate": 0.01, "budget_s": 1.0},
    "optimizer": {"steps": 2, "optimizer": {"kind": "sgd", "learning_rate": 0.01}},
}


def coded(load: int, **tables: Any) -> PreparedRun:
    shared = {
        "rounds": 1,
        "devices": {"count": load + 2},
        "coding": {"load": load},
        "step": {"learning_rate": 0.1},
    }
    return prepare(read_experiment(shared | tables))


def replies(prepared: PreparedRun, devices: list[int]) -> list[bytes]:
    assignment = first_plan(prepared).assignment_for(devices)
    if prepared.experiment.local.budget_s:
        assignment = replace(assignment, steps=[range(1 + device) for device in devices])
    payloads, _ = device_messages(prepared.device_group().select_slots(devices), assignment, {})
    return [bytes(payload.value_bytes) for payload in payloads if payload]


@pytest.mark.parametrize(
    ("local", "sampling", "at_once"),
    [
        ("gradients", {}, 3),
        ("gradients", {"batch_size": 4}, 1),
        ("local steps", {}, 1),
        ("time budget", {"batch_size": 4}, 3),
        ("optimizer", {"batch_size": 4}, 3),
    ],
    ids=str,
)
def test_sends_the_same_bytes(
    local: str, sampling: dict[str, int], at_once: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    problem = {"kind": "logistic-regression", "data": "breast-cancer"}
    prepared = coded(4, problem=problem, local=LOCAL_TABLES[local], sampling=sampling)
    expected = replies(prepared, [0, 1, 2])

    monkeypatch.setattr(LIMIT, at_once * prepared.objective.dimension)

    assert replies(prepared, [0, 1, 2]) == expected
    assert replies(prepared, [1]) == [expected[1]]


@pytest.mark.parametrize("local", LOCAL_TABLES)
def test_memory_does_not_grow_with_the_load(local: str, monkeypatch: pytest.MonkeyPatch) -> None:
    problem = {"kind": "quadratic", "dimension": 2**14}
    monkeypatch.setattr(LIMIT, 1)

    def peak_models(load: int) -> float:
        prepared = coded(load, problem=problem, local=LOCAL_TABLES[local])
        replies(prepared, [0])  # fills the caches
        tracemalloc.start()
        try:
            replies(prepared, [0])
            return tracemalloc.get_traced_memory()[1] / (8 * 2**14)
        finally:
            tracemalloc.stop()

    assert peak_models(9) < peak_models(3) + 0.5
