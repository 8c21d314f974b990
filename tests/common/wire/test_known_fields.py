"""A round carries no mask, mask key or permutation that its receiver already knows."""

from dataclasses import dataclass, replace
from functools import cache
from typing import Any

import numpy as np
import pytest
from support.notices import codes
from support.reply_samples import round_to, welcome_to
from support.samples import first_plan, fresh_rng, permutation_of, small

from comlad.algorithms.optimizers import STEPS, Adam, StepCapabilities
from comlad.rounds.plan import Assignment
from comlad.wire.control import parse_response
from comlad.wire.welcome import Welcome
from comlad_cli.engines.inprocess.simulation import Simulation
from comlad_device.connection.round_decoder import ModelCopy, ModelMismatchError, RoundDecoder
from comlad_server.ledger.byte_count import ByteCount
from comlad_server.monitoring.advice.before import before_run
from comlad_server.records.round_record import Participation
from comlad_server.setup.prepared import PreparedRun
from comlad_server.training.broadcast import Broadcast
from comlad_server.training.round_phases import OpenRound
from comlad_server.training.stages.optimizer import ServerOptimizer

Q = 512
KEPT = 64
KEY_BYTES = 16
ROUND_ROBIN = {"kind": "round-robin", "keep": KEPT}
COMMON = {"kind": "random-sparsification", "keep": KEPT, "index": "common"}
BITS = {"bits": 32}
DELTA = {"delta": True, "dtype": "float32"}
VALUE_BYTES = 4 * KEPT  # with either downlink
STEPS_THAT_PRESERVE_ZEROS = [
    {"kind": "sgd"},
    {"kind": "adam", "beta1": 0.0},
    {"kind": "fedadam", "beta1": 0.0},
    {"kind": "fedyogi", "beta1": 0.0},
]
OTHER_STEPS = [
    {"kind": "sgd", "momentum": 0.5},
    {"kind": "sgd", "weight_decay": 0.1},
    {"kind": "adam"},
    {"kind": "adam", "beta1": 0.0, "weight_decay": 0.1},
    {"kind": "fedadam"},
    {"kind": "fedyogi"},
]


def run(*assignments: str, **changes: Any) -> PreparedRun:
    tables = {
        "rounds": 5,
        "devices": {"count": 5, "quorum": 5, "too_few": "skip"},
        "attack": None,
        "problem": {"kind": "quadratic", "dimension": Q},
        "coding": {"load": 2, "tasks": "rotating"},
        "estimator": {"kind": "plain", "biased": True},
        "compressor": ROUND_ROBIN,
        "aggregator": {"kind": "mean"},
        "step": {},
        "downlink": BITS,
    }
    return small("step.learning_rate=0.1", *assignments, **(tables | changes))


def rounds_of(prepared: PreparedRun, skipped: int | None = None) -> list[OpenRound]:
    """Run four rounds. In the round `skipped`, a reply is missing."""
    missing = [Participation(missing=frozenset([1] if t == skipped else [])) for t in range(4)]
    simulation = Simulation(prepared, participation=missing)
    rounds = []
    for _ in missing:
        closed = simulation.run_round()
        simulation.record(closed)
        rounds.append(closed.opened)
    return rounds


@cache
def with_common_mask() -> tuple[PreparedRun, list[OpenRound]]:
    prepared = run(compressor=COMMON)
    return prepared, rounds_of(prepared)


class Device:
    """Device 0, which has just joined."""

    def __init__(self, prepared: PreparedRun, welcome: Welcome | None = None) -> None:
        welcome = welcome or welcome_to(prepared, (0,))
        self.copy = ModelCopy(welcome, prepared.objective) if welcome.downlink_bits else None
        self.decoder = RoundDecoder(welcome, copy=self.copy)
        self.model_id = self.copy.id if self.copy else None

    def receive(self, opened: OpenRound) -> int:
        """Assert that the device learns the server's plan, and return the payload bytes."""
        counted = ByteCount(5)
        [(message, _)] = opened.broadcast.messages(
            (0,), self.model_id, lambda sent: sent.add_to(counted)
        )
        assignment = self.decoder.decode(message)
        self.model_id = opened.broadcast.model_id

        assert isinstance(assignment, Assignment)
        assert assignment.model.tobytes() == opened.plan.model.tobytes()
        assert assignment.common_mask_key == opened.plan.common_mask_key
        assert np.array_equal(assignment.permutation, opened.plan.permutation)  # type: ignore[arg-type]
        return int(counted.total().bytes["down"]["payload"])


def payloads(prepared: PreparedRun) -> list[int]:
    device = Device(prepared)
    return [device.receive(opened) for opened in rounds_of(prepared)]


@pytest.mark.parametrize(
    ("step", "downlink"), [({"kind": "sgd"}, DELTA), ({"kind": "adam", "beta1": 0.0}, BITS)]
)
def test_sends_only_the_values_of_a_round_robin_mask(step: Any, downlink: Any) -> None:
    assert payloads(run(step=step, downlink=downlink))[1:] == [VALUE_BYTES] * 3


@pytest.mark.parametrize(
    ("coding", "downlink"), [({}, BITS), ({"kind": "draco-repetition", "load": 5}, DELTA)]
)
def test_sends_the_key_of_a_random_mask_once(coding: Any, downlink: Any) -> None:
    permutation_bytes = 5 if coding else 0

    sent = payloads(run(compressor=COMMON, coding=coding, downlink=downlink))

    assert sent[2:] == [VALUE_BYTES + KEY_BYTES + permutation_bytes] * 2


def test_round_robin_signs_of_the_digits_take_30_bytes_in_each_direction() -> None:
    prepared = run(
        problem={"kind": "quadratic", "dimension": 650},
        compressor=[ROUND_ROBIN | {"keep": 0.334}, {"kind": "chunk-quantization", "bits": 1}],
        step={"kind": "adam", "beta1": 0.0},
        downlink={"bits": 1},
    )

    counted = rounds_of(prepared)[1].byte_count.total().bytes

    # A third of the 650 signs fits into 28 bytes, and their scale takes 2. There are five devices.
    assert counted["up"]["payload"] == counted["down"]["payload"] == 5 * 30


@pytest.mark.parametrize("table", STEPS_THAT_PRESERVE_ZEROS + OTHER_STEPS, ids=str)
def test_a_step_declares_correctly_whether_it_preserves_zeros(table: Any) -> None:
    step = STEPS.read(table | {"learning_rate": 0.1})
    model, state = step(np.ones(4), fresh_rng().normal(size=4), 0, {})

    new_model, _ = step(model, np.array([1.0, 0, 0, 0]), 1, state)

    assert ServerOptimizer(step).preserves_zeros == np.array_equal(new_model[1:], model[1:])


def test_a_custom_step_does_not_inherit_the_declaration() -> None:
    @dataclass(frozen=True)
    class Shrinking(Adam):
        def __call__(self, model: Any, *_: Any, **__: Any) -> Any:
            return 0.9 * model, {}

    class Declared(Shrinking):
        capabilities = StepCapabilities(preserves_zeros=True)

        def __call__(self, model: Any, aggregate: Any, *_: Any, **__: Any) -> Any:
            return model - np.sign(aggregate), {}

    assert not ServerOptimizer(Shrinking(0.1, beta1=0.0)).preserves_zeros
    assert ServerOptimizer(Declared(0.1)).preserves_zeros


def test_sends_the_keys_of_the_rounds_that_a_device_missed() -> None:
    prepared, rounds = with_common_mask()
    device = Device(prepared)
    device.receive(rounds[1])

    assert device.receive(rounds[3]) == 2 * (VALUE_BYTES + KEY_BYTES)


def test_sends_no_round_robin_key_even_after_missed_rounds() -> None:
    device = Device(prepared := run())
    rounds = rounds_of(prepared)
    device.receive(rounds[1])

    assert device.receive(rounds[3]) == 2 * VALUE_BYTES


@pytest.mark.parametrize(
    ("skipped", "compressor", "downlink"),
    [(0, COMMON, BITS), (1, COMMON, BITS), (2, ROUND_ROBIN, BITS), (1, COMMON, DELTA)],
)
def test_any_sequence_of_received_rounds_suffices(
    skipped: int | None, compressor: Any, downlink: Any
) -> None:
    prepared = run(compressor=compressor, downlink=downlink)
    rounds = rounds_of(prepared, skipped)
    welcome = welcome_to(prepared, (0,))

    for received in ([3], [0, 3], [1, 3], [2, 3], [0, 1, 2, 3], [1, 2, 2, 3]):
        device = Device(prepared, welcome)
        for round in received:
            device.receive(rounds[round])


def test_drops_its_model_if_a_restarted_server_steps_in_a_round_that_it_had_skipped() -> None:
    prepared, after_restart = with_common_mask()
    device = Device(prepared)
    device.receive(rounds_of(prepared, skipped=1)[2])

    with pytest.raises(ModelMismatchError, match="mask of round 1"):
        device.receive(after_restart[2])

    assert device.copy is not None
    device.model_id = device.copy.id
    assert device.receive(after_restart[2]) > 8 * Q


def test_a_resumed_server_omits_the_key() -> None:
    prepared, (_, before, after, _) = with_common_mask()
    device = Device(prepared)
    device.receive(before)
    assert after.plan.sent is not None
    saved = after.plan.sent.to_arrays()

    plan = replace(after.plan, sent=prepared.method.downlink.start(after.plan.model, saved))
    message = round_to(Broadcast(plan, prepared.experiment.downlink), (0,), device.model_id)

    [update] = parse_response(message).round.model_updates.updates
    assignment = device.decoder.decode(message)
    assert not update.mask_key
    assert isinstance(assignment, Assignment)
    assert assignment.model.tobytes() == plan.model.tobytes()


def test_a_delta_has_indices_if_the_model_has_changed_outside_the_mask() -> None:
    prepared = run(downlink=DELTA)
    base = first_plan(prepared)
    plan = replace(base, plan_id=1, model=base.model + (np.arange(Q) < KEPT))
    downlink = prepared.method.downlink

    broadcast = Broadcast(plan, downlink.settings, base, downlink.mask_compressor)

    change = parse_response(round_to(broadcast, (0,), base.plan_id)).round.model_change
    assert change.indices
    assert not change.uses_mask


def test_sends_no_indices_if_it_keeps_all_coordinates() -> None:
    assert payloads(run("downlink.keep=1.0"))[1] == 4 * Q


@pytest.mark.parametrize(("keep", "count"), [(0.05, 0), (0.5, 1), (1.0, 0)])
def test_warns_if_a_sparse_downlink_is_longer_than_a_dense_one(keep: float, count: int) -> None:
    warnings = before_run(run(downlink={"bits": 1, "keep": keep}))

    assert codes(warnings).count("setting-unused") == count


def test_sends_the_permutation_of_rotating_tasks_once_subsets_are_reassigned() -> None:
    device = Device(prepared := run())
    usual = first_plan(prepared)
    reassigned = replace(usual, permutation=np.arange(5))

    for plan in (usual, reassigned, usual):
        message = round_to(Broadcast(plan, prepared.experiment.downlink), (0,))
        assignment = device.decoder.decode(message)

        assert isinstance(assignment, Assignment)
        assert np.array_equal(assignment.permutation, permutation_of(plan))  # type: ignore[arg-type]
        assert bool(parse_response(message).round.permutation) == (plan is reassigned)


@pytest.mark.parametrize("setting", ["coding.tasks=redrawn", "downlink.permutation=own"])
def test_welcome_reveals_no_secret_permutation_or_mask(setting: str) -> None:
    welcome = welcome_to(run(setting, compressor=COMMON), (0,))

    assert welcome.permutation == welcome.round_robin_key == b""
