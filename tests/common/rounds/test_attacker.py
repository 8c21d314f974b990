"""Byzantine devices: the view of an attack, its messages and its state."""

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import Any, ClassVar

import numpy as np
import pytest
from numpy.typing import NDArray
from support.expected_errors import raises
from support.samples import (
    custom_group,
    dense,
    dense_payload,
    exchanging,
    first_plan,
    permutation_of,
    small,
    sparse_payload,
)
from support.simulated_rounds import simulate
from support.spies import SharedList

from comlad.algorithms.attacks import ATTACKS, Attack, AttackCapabilities, View
from comlad.algorithms.coding import Cyclic
from comlad.algorithms.compression import Identity, Payload
from comlad.algorithms.estimators import Plain, ServerContext, StateSize, StateVectors
from comlad.algorithms.estimators._error_feedback import Ef21, Ef21Sgdm
from comlad.errors import AttackError, ConfigError
from comlad.experiment.toml_tables import read_experiment
from comlad.rounds.device import DeviceGroup, device_messages
from comlad.rounds.plan import Assignment, LastAccepted, ServerState
from comlad.rounds.roles import byzantine_devices
from comlad.rounds.states import DeviceStates, states_after_round
from comlad_server.setup.prepare import prepare
from comlad_server.setup.prepared import PreparedRun
from comlad_server.training.round import plan_round

IPM = ATTACKS.read({"kind": "ipm"})


@dataclass(frozen=True)
class Recorder:
    """An attack that records its views and always sends the same message."""

    message: Any = None
    views: list[View] = field(default_factory=SharedList)

    def __call__(self, view: View) -> Any:
        self.views.append(view)
        return self.message


@dataclass(frozen=True)
class OmniscientRecorder(Recorder):
    capabilities = AttackCapabilities(uses_honest_vectors=True)


@dataclass(frozen=True)
class StatefulRecorder(Recorder):
    """Its state has an entry for each round."""

    def next_state(self, view: View) -> StateVectors:
        return {**view.state, f"round {view.round}": np.array([float(view.device)])}


@dataclass(frozen=True)
class CountingEstimator(Plain):
    """Its state is the number of messages sent."""

    state_size: ClassVar[StateSize] = StateSize(device=1)

    def commit(
        self, residual: NDArray[np.float64], decoded: NDArray[np.float64], state: StateVectors
    ) -> StateVectors:
        return {"sent": state.get("sent", np.zeros(1)) + 1}


def group_with(attack: Attack, *assignments: str, **changes: Any) -> DeviceGroup:
    """Five devices without compression, of which device 3 is Byzantine; see `custom_group`."""
    prepared = small("devices.byzantine=[3]", *assignments)
    return custom_group(prepared, attack, compressor=Identity("float64"), **changes)


def assignment(round: int = 0) -> Assignment:
    """The assignment of a process that runs all five devices."""
    return plan_round(small().method, ServerState(round, np.zeros(6))).assignment_for(range(5))


class TestView:
    def test_contains_the_assignment(self) -> None:
        attack = Recorder(np.ones(6))
        plan = plan_round(small().method, ServerState(9, np.arange(6.0)))

        device_messages(group_with(attack), plan.assignment_for(range(5)), {})

        (view,) = attack.views
        assert (view.round, view.device, view.task) == (9, 3, int(plan.tasks[3]))
        assert view.device_count == 5
        assert view.model.tobytes() == plan.model.tobytes()
        assert view.permutation is not None
        assert view.permutation.tolist() == permutation_of(plan).tolist()
        assert view.coding == Cyclic(2)
        assert view.compressor == Identity("float64")
        assert view.state == {}

    def test_has_the_permutation_only_if_it_is_sent_or_the_secrets_are_known(self) -> None:
        attack = Recorder(np.ones(6))
        plan = first_plan(small(own := "downlink.permutation=own"))

        for has_secrets in (True, False):
            group = group_with(attack, own, devices=[3], has_secrets=has_secrets)
            device_messages(group, plan.assignment_for([3]), {})

        informed, uninformed = attack.views
        assert informed.permutation is not None
        assert informed.permutation.tolist() == permutation_of(first_plan(small())).tolist()
        assert uninformed.permutation is None
        with pytest.raises(ConfigError):
            uninformed.coded_gradient(uninformed.task + 1)

    def test_computes_the_honest_vector(self) -> None:
        attack = Recorder(np.ones(6))
        device_messages(group_with(attack), assignment(), {})
        (view,) = attack.views

        assert view.coded_gradient(view.task).tobytes() == view.honest.tobytes()

    def test_compresses_as_the_device_does(self) -> None:
        attack = Recorder(np.ones(6))
        prepared = small("devices.byzantine=[3]")
        group = custom_group(prepared, attack)
        sent, _ = device_messages(group, assignment(), {})
        (view,) = attack.views

        assert sent[3] is not None
        for _ in range(2):
            assert dense(view.compress(np.ones(6))).tobytes() == dense(sent[3]).tobytes()


class TestMessages:
    def sent(self, message: Any) -> Sequence[Payload | None]:
        payloads, _ = device_messages(group_with(Recorder(message)), assignment(), {})
        return payloads

    def test_may_be_vectors(self) -> None:
        payload = self.sent(np.ones(6))[3]

        assert payload is not None
        assert dense(payload).tolist() == [1.0] * 6

    def test_may_be_payloads(self) -> None:
        payload = sparse_payload(6, np.array([5]), np.ones(1, np.float32))

        assert self.sent(payload)[3] is payload

    def test_may_be_missing(self) -> None:
        assert [payload is None for payload in self.sent(None)] == [False] * 3 + [True, False]

    @pytest.mark.parametrize("shape", [(5,), (7,), (6, 1), ()])
    def test_must_have_the_right_length(self, shape: tuple[int, ...]) -> None:
        with pytest.raises(AttackError, match="device 3") as caught:
            self.sent(np.ones(shape))

        assert f"shape {shape}" in str(caught.value)


class TestAttackStates:
    def test_are_passed_to_the_next_round(self) -> None:
        attack = StatefulRecorder(np.ones(6))
        group = group_with(attack)
        states: DeviceStates = {}

        for round in range(3):
            _, states = device_messages(group, assignment(round), states)

        expected = [[], ["round 0"], ["round 0", "round 1"]]
        assert [sorted(view.state) for view in attack.views] == expected

    def test_are_updated_in_every_round_of_a_device_that_may_become_byzantine(self) -> None:
        attack = StatefulRecorder(np.ones(6))
        group = group_with(attack, "devices.byzantine=2", "devices.redraw=true")
        states: DeviceStates = {}

        for round in range(4):
            _, states = device_messages(group, assignment(round), states)

        assert len(attack.views) == 4 * 2
        for device in range(5):
            state = states[device].attack
            assert sorted(state) == [f"round {round}" for round in range(4)]
            assert {int(array[0]) for array in state.values()} == {device}

    def test_do_not_exist_for_honest_devices(self) -> None:
        _, states = device_messages(group_with(StatefulRecorder(np.ones(6))), assignment(), {})

        assert {device: len(state.attack) for device, state in states.items()} == {3: 1}

    def test_are_separate_from_estimator_states(self) -> None:
        attack = StatefulRecorder(np.ones(6))
        group = group_with(attack, estimator=CountingEstimator())

        _, states = device_messages(group, assignment(0), {})
        _, states = device_messages(group, assignment(1), states)

        assert states[3].estimator["sent"].tolist() == [2.0]
        assert sorted(states[3].attack) == ["round 0", "round 1"]


class TestByzantineEstimators:
    """A Byzantine device continues from the message that was sent, as the server does."""

    @pytest.mark.parametrize(
        ("message", "sent"),
        [(sparse_payload(6, np.array([5]), np.ones(1, np.float32)), 1.0), (None, 0.0)],
    )
    def test_commit_the_sent_message(self, message: Any, sent: float) -> None:
        group = group_with(Recorder(message), estimator=CountingEstimator())

        _, states = device_messages(group, assignment(), {})

        counts = [float(states[i].estimator["sent"][0]) if i in states else 0 for i in range(5)]
        assert counts == [1.0, 1.0, 1.0, sent, 1.0]

    def test_make_the_server_reconstruct_the_attacks_vector(self) -> None:
        group = group_with(Recorder(np.full(6, 4.0)), estimator=Ef21())
        states: DeviceStates = {}
        server_state: StateVectors = {}

        for round in range(3):
            accepted = (LastAccepted(round),) * 5
            payloads, states = device_messages(
                group, replace(assignment(round), last_accepted=accepted), states
            )
            payload = payloads[3]
            assert payload is not None
            decoded = dense(payload)
            estimate, server_state = Ef21().reconstruct(decoded, server_state, ServerContext())
            assert estimate.tolist() == [4.0] * 6

        assert decoded.tolist() == [0.0] * 6  # the server has the vector already

    def test_agree_with_the_server_after_a_payload_of_the_attack(self) -> None:
        group = group_with(Recorder(dense_payload(np.full(6, 4.0))), estimator=Ef21())

        first = replace(assignment(), last_accepted=(LastAccepted(),) * 5)
        _, states = device_messages(group, first, {})

        assert states[3].estimator["estimate"].tolist() == [4.0] * 6

    def test_show_the_attack_the_estimators_vector(self) -> None:
        attack = Recorder(np.ones(6))
        plan = plan_round(small().method, ServerState(0, np.arange(6.0)))
        first = replace(plan.assignment_for(range(5)), last_accepted=(LastAccepted(),) * 5)

        for estimator in (Plain(), Ef21Sgdm(eta=0.25)):
            device_messages(group_with(attack, estimator=estimator), first, {})

        gradient, momentum = (view.honest for view in attack.views)
        assert momentum.tolist() == (0.25 * gradient).tolist()


LEAST_SQUARES = {"kind": "least-squares", "samples": 20, "dimension": 30}

CHANGES: dict[str, dict[str, Any]] = {
    "draco": {"coding": {"kind": "draco-cyclic", "load": 5}, "aggregator": None},
    "local optimizer": {
        "estimator": {"kind": "byz-dm21"},
        "problem": LEAST_SQUARES,
        "local": {"steps": 2, "optimizer": {"kind": "sgd", "learning_rate": 0.1, "momentum": 0.5}},
    },
    "local steps": {
        "sampling": {"batch_size": 2},
        "problem": LEAST_SQUARES,
        "local": {"steps": 3, "learning_rate": 0.1},
    },
    "gradients at the last model": {
        "estimator": {"kind": "byz-vr-dm21"},
        "sampling": {"batch_size": 2},
        "problem": LEAST_SQUARES,
    },
    "full rounds": {
        "estimator": {"kind": "byz-dasha-page", "probability": 0.5},
        "sampling": {"batch_size": 2},
        "problem": LEAST_SQUARES,
    },
    "redraw with momentum": {
        "devices": {"count": 5, "byzantine": 2, "redraw": True},
        "estimator": {"kind": "ef21-sgdm"},
        "sampling": {"batch_size": 2},
        "problem": LEAST_SQUARES,
        "downlink": {"permutation": "own"},
    },
}


def views_of(
    prepared: PreparedRun, attack: Recorder, devices: Sequence[int], *, omniscient: bool = True
) -> dict[tuple[int, int], View]:
    """The views of a process's attackers in four rounds, by round and device.

    The server rejects the reply of device 0 to round 1, and accepts all others.
    """
    group = custom_group(prepared, attack, devices, has_secrets=omniscient)
    states: DeviceStates = {}
    accepted: dict[int, LastAccepted] = {}
    for round in range(4):
        model = np.full(prepared.objective.dimension, 0.1 * round)
        plan = plan_round(prepared.method, ServerState(round, model, last_accepted=accepted))
        _, after = device_messages(group, plan.assignment_for(devices), states)
        rejected = {0} if round == 1 else set()
        accepted = accepted | {i: LastAccepted(round + 1) for i in range(5) if i not in rejected}
        states = states_after_round(states, after, ServerState(round + 1, model, {}, accepted))
    return {(view.round, view.device): view for view in attack.views}


@pytest.mark.parametrize("changes", CHANGES.values(), ids=CHANGES)
class TestHonestVectors:
    def prepared(self, changes: dict[str, Any]) -> PreparedRun:
        two = {"devices": {"count": 5, "byzantine": [1, 3]}, "compressor": {"kind": "identity"}}
        return small(**two | changes)

    def test_come_from_the_honest_devices_only(self, changes: dict[str, Any]) -> None:
        prepared = self.prepared(changes)
        settings = prepared.experiment.devices, prepared.experiment.seed

        views = views_of(prepared, OmniscientRecorder(), range(5))

        # A group without secrets attacks in every round.
        expected: dict[tuple[int, int], View] = {}
        for device in range(1, 5):
            expected |= views_of(prepared, Recorder(), [device], omniscient=False)
        assert {round for round, _ in views} == set(range(4))
        for (round, _), view in views.items():
            honest = sorted({*range(5)} - byzantine_devices(*settings, round))
            assert len(view.honest_vectors.vectors) == len(honest) == 3
            for device, vector in zip(honest, view.honest_vectors.vectors, strict=True):
                if device:  # attackers do not know that a reply of device 0 was rejected
                    assert vector.tobytes() == expected[round, device].honest.tobytes()

    def test_do_not_depend_on_which_devices_share_a_process(self, changes: dict[str, Any]) -> None:
        prepared = self.prepared(changes)
        together = views_of(prepared, OmniscientRecorder(), range(5))

        views = views_of(prepared, OmniscientRecorder(), [3])

        assert views.keys() == {key for key in together if key[1] == 3}
        for key, view in views.items():
            expected = together[key].honest_vectors.vectors
            assert view.honest_vectors.vectors.tobytes() == expected.tobytes()


def test_gradients_for_omniscient_attacks_are_computed_once_per_process() -> None:
    prepared = small("devices.count=9", "devices.byzantine=[1,2,3,4]")
    calls = []

    class Counting:
        def __getattr__(self, name: str) -> Any:
            return getattr(prepared.objective, name)

        def gradients(
            self, model: NDArray[np.float64], subsets: NDArray[np.intp]
        ) -> NDArray[np.float64]:
            calls.append(len(subsets))
            return prepared.objective.gradients(model, subsets)

    plan = first_plan(prepared)
    group = custom_group(prepared, IPM, objective=Counting())
    device_messages(group.select_slots((2, 3)), plan.assignment_for((2, 3)), {})
    assert len(calls) == 2  # for its own devices, and for the honest ones
    calls.clear()

    device_messages(group, plan.assignment_for(range(9)), {})

    assert calls == [9]


def test_omniscient_attacks_need_the_secrets_of_the_run() -> None:
    group = custom_group(small(), IPM, has_secrets=False)

    with raises("missing", "attack") as caught:
        device_messages(group, assignment(), {})

    assert "--experiment" in str(caught.value)


class TestReplaces:
    """[attack] replaces, for error feedback with top-k and one attacker, device 4."""

    SGD: ClassVar[dict[str, Any]] = {"optimizer": {"kind": "sgd", "learning_rate": 1.0}}

    def prepared(
        self, attack: dict[str, Any], local: dict[str, Any], rate: float = 1
    ) -> PreparedRun:
        """Five subsets of equal size, so that plain steps and an optimizer use the same scale."""
        return small(
            "rounds=3",
            devices={"count": 5, "byzantine": [4]},
            problem=LEAST_SQUARES,
            coding={"tasks": "fixed"},
            local={"steps": 3} | local,
            estimator={"kind": "ef14"},
            compressor={"kind": "top-k", "keep": 5, "dtype": "float64"},
            aggregator={"kind": "mean"},
            attack=attack,
            step={"learning_rate": rate},
        )

    def test_has_one_meaning_for_plain_steps_and_for_an_optimizer(self) -> None:
        sgd = {"optimizer": {"kind": "sgd", "learning_rate": 0.125}}
        models = {}

        for replaces in (None, "update", "message"):
            attack = {"kind": "alie"} | ({"replaces": replaces} if replaces else {})
            plain = final_model(self.prepared(attack, {"learning_rate": 0.125}, rate=0.125))
            models[replaces] = final_model(self.prepared(attack, sgd))
            assert models[replaces] == pytest.approx(plain, rel=1e-9)

        assert models[None].tobytes() == models["update"].tobytes()
        assert not np.allclose(models["update"], models["message"])

    @pytest.mark.parametrize("local", [{"learning_rate": 0.1}, SGD], ids=["plain", "optimizer"])
    @pytest.mark.parametrize("replaces", ["update", "message"])
    def test_selects_the_vectors_that_the_attack_sees_and_the_error_that_is_kept(
        self, replaces: str, local: dict[str, Any]
    ) -> None:
        prepared = self.prepared({"kind": "ipm", "replaces": replaces}, local)
        attack = OmniscientRecorder(np.arange(30.0))
        plan = first_plan(prepared).assignment_for(range(5))
        honest, honest_states = device_messages(custom_group(prepared), plan, {})

        sent, states = device_messages(custom_group(prepared, attack), plan, {})

        assert sent[4] is not None
        assert dense(sent[4], 30).tolist() == [0] * 25 + [25, 26, 27, 28, 29]
        messages = np.array([dense(payload, 30) for payload in honest if payload is not None])
        errors = np.array([honest_states[device].estimator["error"] for device in range(5)])
        seen = attack.views[0].honest_vectors.vectors
        error = states[4].estimator["error"]
        if replaces == "update":
            assert seen.tolist() == (messages + errors)[:4].tolist()
            assert error.tolist() == [*range(25), 0, 0, 0, 0, 0]
        else:
            assert seen.tolist() == messages[:4].tolist()
            assert error.tolist() == errors[4].tolist()

    def test_defaults_to_the_message_if_the_error_stays_in_the_model(self) -> None:
        def model(*assignments: str) -> bytes:
            own = "devices.byzantine=[4]", "attack.kind=ipm", "estimator.kind=ef14"
            tables = exchanging(*own, "estimator.into=model", *assignments)
            return final_model(prepare(read_experiment(tables))).tobytes()

        assert model() == model("attack.replaces=message")


def final_model(prepared: PreparedRun) -> NDArray[np.float64]:
    *_, (state, _) = simulate(prepared)
    return state.model
