"""The messages that devices compute in a round."""

from dataclasses import dataclass, replace
from typing import Any
from unittest.mock import Mock

import numpy as np
import pytest
from numpy.typing import NDArray
from support.attack_samples import ATTACKS_TO_TRY
from support.expected_errors import raises
from support.samples import (
    FLOAT64,
    custom_group,
    dense,
    first_plan,
    fresh_rng,
    name_of,
    payloads_for,
    permutation_of,
    small,
)

from comlad.algorithms.attacks import View
from comlad.algorithms.attacks._reversed import SignFlip
from comlad.algorithms.compression import Draws, Identity, Payload
from comlad.errors import AttackError
from comlad.rounds.device import DeviceGroup, device_messages
from comlad.rounds.plan import ServerState
from comlad.rounds.roles import byzantine_devices
from comlad.rounds.states import DeviceStates
from comlad_server.setup.prepared import PreparedRun
from comlad_server.training.round import plan_round

SETTINGS: dict[str, dict[str, Any]] = {
    "small": {},
    "many devices": {
        "devices": {"count": 40, "byzantine": 13},
        "coding": {"kind": "cyclic", "load": 7},
    },
    "full redundancy": {"coding": {"kind": "cyclic", "load": 5}},
    "redrawn": {"devices": {"count": 9, "byzantine": 4, "redraw": True}},
    "long vectors": {"problem": {"kind": "linear-regression", "dimension": 20_001}},
    "long vectors, uncompressed": {
        "problem": {"kind": "linear-regression", "dimension": 2**14},
        "compressor": FLOAT64,
    },
    "some coordinates of a quadratic": {
        "problem": {"kind": "quadratic", "dimension": 20_000, "condition": 9.0},
        "compressor": {"kind": "random-sparsification", "keep": 0.01},
    },
    "some coordinates, one subset each": {
        "problem": {"kind": "quadratic", "dimension": 20_000},
        "coding": {"kind": "cyclic", "load": 1},
        "compressor": {"kind": "random-sparsification", "keep": 0.01, "dtype": "float16"},
    },
    "a single coordinate of many gradients": {
        "devices": {"count": 12, "byzantine": 3},
        "coding": {"kind": "cyclic", "load": 11},
        "compressor": {"kind": "random-sparsification", "keep": 1, "index": "seeded"},
    },
    "images": {"problem": {"kind": "softmax-regression"}},
    "local steps": {
        "problem": {"kind": "least-squares", "samples": 23, "dimension": 30},
        "sampling": {"batch_size": 2},
        "local": {"steps": 3},
    },
    "images, uneven": {
        "problem": {"kind": "softmax-regression", "split": "dirichlet", "alpha": 3.0},
        "compressor": FLOAT64,
    },
}


@pytest.mark.parametrize("changes", SETTINGS.values(), ids=SETTINGS)
def test_do_not_depend_on_the_other_devices_of_the_process(changes: dict[str, Any]) -> None:
    prepared = small(**changes)
    model = fresh_rng().normal(0, 1, prepared.objective.dimension)
    plan = plan_round(prepared.method, ServerState(3, model))

    together = payloads_for(prepared, plan)

    for device, payload in enumerate(together):
        (alone,), _ = device_messages(only(prepared, device), plan.assignment_for([device]), {})
        assert same(alone, payload)


def test_are_the_coded_gradients_without_attack_and_compression() -> None:
    prepared = small("devices.byzantine=0", compressor=FLOAT64)
    plan = first_plan(prepared)

    sent = [dense(payload) for payload in payloads_for(prepared, plan)]

    gradients = prepared.objective.gradients(plan.model, np.arange(5))
    for device, vector in enumerate(sent):
        task = int(plan.tasks[device])
        subsets = [permutation_of(plan)[(task + k) % 5] for k in range(2)]
        assert vector == pytest.approx(gradients[subsets].mean(axis=0), rel=1e-12)


def test_are_flipped_by_byzantine_devices_only() -> None:
    attacked = small("devices.byzantine=2", compressor=FLOAT64)
    honest = small("devices.byzantine=0", compressor=FLOAT64)
    byzantine = byzantine_devices(attacked.experiment.devices, attacked.experiment.seed)

    sent = payloads_for(attacked, first_plan(attacked))

    expected = payloads_for(honest, first_plan(honest))
    for device in range(5):
        factor = -2 if device in byzantine else 1
        assert dense(sent[device]).tobytes() == (factor * dense(expected[device])).tobytes()


def test_are_flipped_by_the_devices_drawn_for_the_round() -> None:
    changes: dict[str, Any] = {"compressor": FLOAT64}
    attacked = small("devices.byzantine=2", "devices.redraw=true", **changes)
    honest = small("devices.byzantine=0", **changes)
    flipped = set()

    for round in range(8):
        plan = plan_round(attacked.method, ServerState(round, np.zeros(6)))
        pairs = zip(payloads_for(attacked, plan), payloads_for(honest, plan), strict=True)
        different = {d for d, (one, two) in enumerate(pairs) if dense(one)[0] != dense(two)[0]}
        assert different == byzantine_devices(attacked.experiment.devices, 1, round)
        flipped.add(frozenset(different))

    assert len(flipped) > 3


def test_are_compressed_with_random_draws_of_device_and_round() -> None:
    prepared = small("compressor.keep=3", coding={"kind": "cyclic", "load": 5})
    plans = [plan_round(prepared.method, ServerState(round, np.zeros(6))) for round in range(8)]

    supports = {
        tuple(np.flatnonzero(dense(payload)).tolist())
        for plan in plans
        for payload in payloads_for(prepared, plan)
    }

    assert len(supports) > 10  # out of 20


def test_do_not_change_the_plan() -> None:
    prepared = small()
    plan = first_plan(prepared)
    for array in (plan.model, permutation_of(plan), plan.tasks):
        array.flags.writeable = False

    assert len(payloads_for(prepared, plan)) == 5


def test_do_not_warn_when_the_model_diverges() -> None:
    prepared = small("devices.byzantine=0", "compressor.dtype=float32")
    plan = plan_round(prepared.method, ServerState(0, np.full(6, 1e300)))

    assert not all(np.isfinite(dense(payload)).all() for payload in payloads_for(prepared, plan))


def test_an_external_attacker_cannot_run_in_process() -> None:
    prepared = small(attack={"command": ["./attacker"]})

    with raises("conflict"):
        prepared.device_group()


@pytest.mark.parametrize("table", ATTACKS_TO_TRY, ids=name_of)
def test_do_not_depend_on_the_process_under_any_attack(table: dict[str, Any]) -> None:
    prepared = small(attack=table, devices={"count": 9, "byzantine": 4, "redraw": True})
    groups = [only(prepared, *devices) for devices in (range(9), (7, 2, 4), (3,))]
    states: list[DeviceStates] = [{}, {}, {}]

    for round in range(3):
        plan = plan_round(prepared.method, ServerState(round, fresh_rng(round).normal(0, 1, 6)))
        payloads: dict[int, Payload | None] = {}
        for i, group in enumerate(groups):
            sent, states[i] = device_messages(group, plan.assignment_for(group.devices), states[i])
            for device, payload in zip(group.devices, sent, strict=True):
                assert same(payload, payloads.setdefault(device, payload))


@dataclass(frozen=True)
class LateSignFlip(SignFlip):
    def __call__(self, view: View) -> NDArray[np.float64]:
        return view.honest if view.round < 10 else super().__call__(view)


@dataclass(frozen=True)
class Zeros(Identity):
    def compress(self, vector: NDArray[Any], draws: Draws) -> Payload:
        return super().compress(np.zeros_like(vector), draws)


@pytest.mark.parametrize("devices", [(0,), (0, 1, 2, 3, 4)])
def test_use_the_overridden_methods_of_a_subclass(devices: tuple[int, ...]) -> None:
    prepared = small("devices.byzantine=0", compressor=FLOAT64)
    group = only(prepared, *devices)
    attacked = custom_group(prepared, LateSignFlip(), devices, has_secrets=False)
    zeroed = custom_group(prepared, None, devices, compressor=Zeros())
    assignment = first_plan(prepared).assignment_for(devices)
    honest, _ = device_messages(group, assignment, {})

    late, _ = device_messages(attacked, assignment, {})
    zeros, _ = device_messages(zeroed, assignment, {})

    assert all(map(same, late, honest, strict=True))
    assert not any(dense(payload).any() for payload in zeros if payload is not None)


@pytest.mark.parametrize("devices", [(0,), (0, 1, 2, 3, 4)])
def test_accept_read_only_gradients(devices: tuple[int, ...]) -> None:
    prepared = small(coding={"kind": "cyclic", "load": 1, "tasks": "fixed"}, compressor=FLOAT64)
    gradients = prepared.objective.gradients(first_plan(prepared).model, np.array(devices))
    gradients.flags.writeable = False  # as in JAX
    objective = Mock(
        prepared.objective, gradients=lambda *_: gradients, dtype=gradients.dtype, dimension=6
    )
    group = custom_group(prepared, SignFlip(), devices, has_secrets=False, objective=objective)

    sent, _ = device_messages(group, first_plan(prepared).assignment_for(devices), {})

    for payload, gradient in zip(sent, gradients, strict=True):
        assert payload is not None
        assert dense(payload).tolist() == (-2 * gradient).tolist()


def test_reject_an_attack_whose_values_differ_from_its_bytes() -> None:
    def attack(view: View) -> Payload:
        honest = view.compress(view.honest)
        return replace(honest, values=-honest.values)

    group = custom_group(small(), attack, [0], has_secrets=False)

    with pytest.raises(AttackError, match=r"view\.compress"):
        device_messages(group, first_plan(small()).assignment_for([0]), {})


def only(prepared: PreparedRun, *devices: int) -> DeviceGroup:
    """The process of these devices."""
    return prepared.device_group().select_slots(devices)


def same(one: Payload | None, other: Payload | None) -> bool:
    if one is None or other is None:
        return one is other
    return (one.value_bytes, one.index_bytes) == (other.value_bytes, other.index_bytes)
