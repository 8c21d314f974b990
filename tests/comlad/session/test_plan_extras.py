"""A new field of the round plan reaches every engine, snapshot, audit and replay.

The `scale_field` fixture is the whole feature: it changes the two ends, and nothing in between.
"""

import json
from collections.abc import Sequence
from dataclasses import fields, replace
from math import inf
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from arrival_samples import Timetable
from feature_pairs import BASE, FEATURES
from parity import compare_engines
from reply_samples import messages_to, sample_welcome
from samples import first_plan, small

from comlad.audit import Auditor, Case, Rollback
from comlad.config import with_assignments
from comlad.errors import MessageError, RoundError
from comlad.estimators import StateVectors
from comlad.experiment import PreparedRun, prepare, read_experiment
from comlad.method import MAX_EXTRAS_BYTES, Downlink, Extras, LocalResult, LocalUpdate, TaskBatch
from comlad.rounds import (
    Assignment,
    RoundPlan,
    ServerState,
    plan_from_arrays,
    plan_to_arrays,
)
from comlad.runs import RoundRecord, model_sha256
from comlad.session import Simulation
from comlad.wire import Broadcast, RoundDecoder

SCALE_FIELD = {"scale": lambda value: type(value) is float and value > 0}
ASYNCHRONOUS = "devices.max_staleness=4", "rounds=9"
# The reply time of each device. Devices 0 and 1 are busy for several rounds.
SECONDS = [4.0, 2.0, 1.0, 1.0, 0.1, 1.0, 1.0, 0.9, 0.8]


@pytest.fixture
def scale_field(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make devices scale their updates by a factor that the server derives from its model."""
    unscaled = LocalUpdate.__call__

    def plan_extras(self: PreparedRun, state: ServerState) -> dict[str, Any]:
        return {"scale": 1 / (2 + float(np.abs(state.model).max()))}

    def scaled(self: LocalUpdate, batch: TaskBatch, states: Sequence[StateVectors]) -> LocalResult:
        updates, optimizer_states = unscaled(self, batch, states)
        for update in updates:
            update.gradient = batch.extras.get("scale", 1.0) * update.gradient
        return updates, optimizer_states

    monkeypatch.setattr(PreparedRun, "plan_extras", plan_extras)
    monkeypatch.setattr(LocalUpdate, "extra_fields", SCALE_FIELD)
    monkeypatch.setattr(LocalUpdate, "__call__", scaled)


def experiment(*assignments: str) -> PreparedRun:
    return prepare(read_experiment(with_assignments(BASE, assignments)))


def run(simulation: Simulation, until: float = inf) -> list[RoundRecord]:
    """Run rounds, and return their records as they are read from rounds.jsonl."""
    records = []
    while not simulation.session.is_over and simulation.session.state.round < until:
        line = json.dumps(simulation.record(simulation.run_round()).to_json())
        records.append(RoundRecord.from_json(json.loads(line)))
    return records


def final_digest(simulation: Simulation) -> str:
    run(simulation)
    return model_sha256(simulation.session.state.model)


def remove_field(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(PreparedRun, "plan_extras", lambda *_: {})


@pytest.mark.long
@pytest.mark.usefixtures("scale_field")
@pytest.mark.parametrize("attack", ["sign-flip", "alie"])
def test_both_engines_send_the_field(
    attack: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    prepared = experiment(f'attack={{kind="{attack}"}}', "rounds=3")

    summary = compare_engines(prepared, tmp_path, per_process=4)

    remove_field(monkeypatch)
    assert summary["model_sha256"] != final_digest(Simulation(prepared))


@pytest.mark.usefixtures("scale_field")
def test_an_asynchronous_run_resumes_with_the_fields_of_earlier_plans() -> None:
    prepared = experiment(*ASYNCHRONOUS, *FEATURES["momentum"])
    simulation = Simulation(prepared, arrivals=Timetable(SECONDS))
    records = run(simulation, until=4)

    resumed = Simulation(prepared, arrivals=Timetable(SECONDS), snapshot=simulation.snapshot())

    assert records[-1].participation.pending
    assert final_digest(resumed) == final_digest(simulation)


@pytest.mark.usefixtures("scale_field")
def test_a_replay_uses_the_recorded_field(monkeypatch: pytest.MonkeyPatch) -> None:
    prepared = experiment(*ASYNCHRONOUS)
    simulation = Simulation(prepared, arrivals=Timetable(SECONDS))
    recorded = [record.participation for record in run(simulation)]
    without_field = [replace(participation, extras={}) for participation in recorded]

    remove_field(monkeypatch)

    expected = final_digest(simulation)
    assert final_digest(Simulation(prepared, participation=recorded)) == expected
    assert final_digest(Simulation(prepared, participation=without_field)) != expected


@pytest.mark.usefixtures("scale_field")
def test_the_rollback_history_reproduces_honest_replies() -> None:
    prepared = experiment("devices.byzantine=0", "audit={per_round=1, rollback=true}")
    simulation = Simulation(prepared)
    run(simulation)
    (rollback,) = [hook for hook in simulation.session.hooks if isinstance(hook, Rollback)]

    recomputed = list(rollback.recompute({0: {}}))

    assert recomputed
    assert not any(reply.is_wrong for reply in recomputed)


@pytest.mark.usefixtures("scale_field")
def test_audit_evidence_keeps_the_field_and_the_staleness() -> None:
    prepared = experiment(*ASYNCHRONOUS, "audit={per_round=1}")
    simulation = Simulation(prepared)
    plan = simulation.run_round().opened.plan
    (auditor,) = [hook for hook in simulation.session.hooks if isinstance(hook, Auditor)]
    values, arrays = auditor.case_of(0, auditor.replies.sent[0]).split(prepared.method.coding)

    restored = Case.join(0, json.loads(json.dumps(values)), arrays).assignment

    assert restored.extras == plan.extras != Extras()
    assert restored.max_staleness == 4


@pytest.mark.usefixtures("scale_field")
@pytest.mark.parametrize("feature", ["momentum", "rand-k", "partial-participation"])
def test_a_saved_plan_keeps_every_field(feature: str) -> None:
    simulation = Simulation(experiment(*FEATURES[feature]))
    run(simulation, until=2)
    plan = simulation.run_round().opened.plan

    restored = plan_from_arrays(plan_to_arrays(plan))

    for field in fields(RoundPlan):
        assert repr(getattr(restored, field.name)) == repr(getattr(plan, field.name))


def test_new_fields_go_into_the_extras() -> None:
    """The wire format, audit evidence and the rollback history would drop any other new field."""
    fixed_by_the_protocol = {
        *("round", "plan_id", "model", "buffers", "permutation", "tasks", "subsets", "slots"),
        *("common_mask_key", "mask_keys", "full_round", "last_accepted", "steps", "max_staleness"),
    }

    assert {field.name for field in fields(Assignment)} - fixed_by_the_protocol == {"extras"}


def test_the_server_does_not_send_an_undeclared_field(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(PreparedRun, "plan_extras", lambda *_: {"scale": 0.5})

    with pytest.raises(RoundError, match="unknown field 'scale'"):
        Simulation(experiment()).run_round()


def test_equal_values_have_equal_bytes_after_a_round_trip() -> None:
    extras = Extras.from_values({"b": {2: (1, 2), 10: None}, "a": 0.1})

    assert Extras.from_values(extras.to_json()) == extras


def decode(data: bytes, declared: dict[str, Any]) -> Assignment:
    """Send a Round with these extras to a device whose local update declares some fields."""
    plan = replace(first_plan(small()), extras=Extras(data))
    decoder = RoundDecoder(sample_welcome(5, 6, 2), extra_fields=declared)
    ((message, _),) = messages_to(Broadcast(plan, Downlink()), [0, 1])
    assignment = decoder.decode(message)
    assert isinstance(assignment, Assignment)
    assert len(message) <= decoder.max_bytes
    return assignment


def test_a_device_accepts_the_largest_extras() -> None:
    text = "x" * (MAX_EXTRAS_BYTES - len('{"text":""}'))

    assignment = decode(Extras.from_values({"text": text}).data, {"text": lambda _: True})

    assert assignment.extras.get("text") == text


INVALID = {
    "too-large": (b" " * MAX_EXTRAS_BYTES + b"{}", "at most 16,384 bytes"),
    "truncated": (b'{"any":', "must be JSON"),
    "not-utf-8": (b'{"any":"\xff"}', "must be JSON"),
    "nan": (b'{"any":NaN}', "finite numbers"),
    "overflow": (b'{"any":1e999}', "finite numbers"),
    "long-integer": (b'{"any":' + b"9" * 5000 + b"}", "must be JSON"),
    "array": (b"[1]", "a JSON object"),
    "deep": (b'{"any":' + b"[" * 16 + b"]" * 16 + b"}", "16 levels"),
    "very-deep": (b"[" * 8000 + b"]" * 8000, "JSON"),
    "undeclared": (b'{"other":1}', "unknown field 'other'"),
    "invalid-value": (b'{"scale":-1.0}', "invalid value for 'scale'"),
}


@pytest.mark.parametrize("name", INVALID)
def test_a_device_refuses_invalid_extras(name: str) -> None:
    data, problem = INVALID[name]

    with pytest.raises(MessageError, match=problem):
        decode(data, {**SCALE_FIELD, "any": lambda _: True})
