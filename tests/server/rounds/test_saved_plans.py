"""A plan keeps its fields in snapshots and in audit evidence."""

import json
from dataclasses import fields

import pytest
from support.feature_pairs import BASE, FEATURES

from comlad.config import with_assignments
from comlad.experiment import read_experiment
from comlad.rounds import Assignment, RoundPlan
from comlad_lab.engines.inprocess import Simulation
from comlad_server.audit import Auditor, Case
from comlad_server.rounds import plan_from_arrays, plan_to_arrays
from comlad_server.setup import PreparedRun, prepare


def experiment(*assignments: str) -> PreparedRun:
    return prepare(read_experiment(with_assignments(BASE, assignments)))


@pytest.mark.parametrize("feature", ["momentum", "rand-k", "partial-participation"])
def test_a_saved_plan_keeps_every_field(feature: str) -> None:
    simulation = Simulation(experiment(*FEATURES[feature]))
    for _ in range(2):
        simulation.run_round()
    plan = simulation.run_round().opened.plan

    restored = plan_from_arrays(plan_to_arrays(plan))

    for field in fields(RoundPlan):
        assert repr(getattr(restored, field.name)) == repr(getattr(plan, field.name))


def test_audit_evidence_keeps_the_staleness() -> None:
    prepared = experiment("devices.max_staleness=4", "audit={per_round=1}")
    simulation = Simulation(prepared)
    simulation.run_round()
    (auditor,) = [hook for hook in simulation.session.hooks if isinstance(hook, Auditor)]
    values, arrays = auditor.case_of(0, auditor.replies.sent[0]).split(prepared.method.coding)

    restored = Case.join(0, json.loads(json.dumps(values)), arrays).assignment

    assert restored.max_staleness == 4


def test_an_assignment_has_only_the_fields_of_the_protocol() -> None:
    """The wire format, audit evidence and the rollback history would drop any other field."""
    fixed_by_the_protocol = {
        *("round", "plan_id", "model", "buffers", "permutation", "tasks", "subsets", "slots"),
        *("common_mask_key", "mask_keys", "full_round", "last_accepted", "steps", "max_staleness"),
    }

    assert {field.name for field in fields(Assignment)} == fixed_by_the_protocol
