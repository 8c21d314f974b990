"""A run that is stopped between any two rounds, and continues to the same model."""

import io
import json
from dataclasses import asdict, fields, replace
from typing import Any

import numpy as np
import pytest
from support.attack_samples import ATTACKS_TO_TRY, attack_of
from support.expected_errors import raises
from support.long_cases import long_values_except
from support.samples import name_of, small, tables
from support.summaries import session_summary

from comlad.algorithms.attacks import StatefulAttack
from comlad.experiment.toml_tables import fixed_settings, read_experiment
from comlad.rounds.buffers import BufferHistory
from comlad.rounds.plan import LastAccepted, ServerState
from comlad.rounds.stages.downlink import ModelUpdate, SentModel
from comlad.rounds.states import DeviceState
from comlad_cli.engines.inprocess.simulation import Simulation
from comlad_server.records.round_record import Participation
from comlad_server.setup.prepared import PreparedRun
from comlad_server.training.hooks import HookState
from comlad_server.training.round import plan_round
from comlad_server.training.snapshot import Snapshot

pytestmark = pytest.mark.central

ROUNDS = 4
# A device that misses every second round.
PARTICIPATION = [
    Participation(frozenset({4}) if round % 2 else frozenset()) for round in range(ROUNDS)
]
METHOD = small().method
UPDATE = ModelUpdate(
    base=2**64 - 2,
    value_count=2,
    values=b"values",
    indices=b"indices",
    mask_key=b"key",
    round=0,
    base_implies_key=True,
)


def through_a_file(snapshot: Snapshot) -> Snapshot:
    file = io.BytesIO()
    np.savez(file, **snapshot.arrays)  # type: ignore[arg-type]
    file.seek(0)
    with np.load(file, allow_pickle=False) as read:
        arrays = {name: read[name] for name in read.files}
    return Snapshot(snapshot.round, arrays, json.loads(json.dumps(snapshot.values)))


def run(prepared: PreparedRun, resume: bool) -> tuple[dict[str, Any], list[dict[str, Any]]]:
    """The summary and the records of a run, which is stopped and resumed after every round."""
    simulation = Simulation(prepared, participation=PARTICIPATION)
    lines = []
    while not simulation.session.progress.is_over:
        lines.append(simulation.record(simulation.run_round()).to_json())
        if resume:
            snapshot = through_a_file(simulation.snapshot())
            simulation = Simulation(prepared, participation=PARTICIPATION, snapshot=snapshot)
    return session_summary(simulation.session), lines


def eleven(changes: dict[str, Any]) -> PreparedRun:
    devices = "devices.count=11", "devices.byzantine=[2, 9]", "devices.too_few='skip'"
    return small(*devices, f"rounds={ROUNDS}", **changes)


ESTIMATORS: list[dict[str, Any]] = [
    {"kind": "ef14"},
    {"kind": "momentum"},
    {"kind": "rosdhb"},
    {"kind": "ef21", "start": "warm"},
    {"kind": "byz-dm21"},
    {"kind": "diana"},
    {"kind": "byz-dasha-page"},
    {"kind": "byz-vr-marina", "probability": 0.3},
]


def stateful(estimator: dict[str, Any]) -> dict[str, Any]:
    contractive = estimator["kind"].startswith(("ef", "byz-dm", "byz-vr-dm"))
    random = {"kind": "random-sparsification", "index": "common"}
    return {
        "estimator": estimator,
        "compressor": ({"kind": "top-k"} if contractive else random) | {"keep": 4},
        "problem": {"kind": "least-squares", "samples": 44, "dimension": 50},
        "sampling": {"batch_size": 3},
        "attack": {"kind": "mimic"},  # omniscient and stateful
    }


CHANGES: dict[str, dict[str, Any]] = {
    "server states": {
        "aggregator": {"kind": "centered-clipping"},
        "step": {"learning_rate": 1e-4, "momentum": 0.9, "cosine": True},
        "evaluation": {"every": 3},
        "attack": {"kind": "straggler", "delay": 2},
    },
    "device states": {
        **stateful({"kind": "byz-vr-dm21"}),
        "step": {"kind": "adam", "learning_rate": 1e-4},
    },
    "bucketing": {"aggregator": {"kind": "median", "before": [{"kind": "bucketing"}]}},
    **{
        name_of(attack): {"attack": attack}
        for attack in ATTACKS_TO_TRY
        if isinstance(attack_of(attack), StatefulAttack)
    },
    "draco-cyclic": {
        "coding": {"kind": "draco-cyclic", "load": 5},
        "compressor": {"kind": "identity"},
    },
    "own subsets": {"downlink": {"permutation": "own", "dtype": "float32"}},
    "inverse_time": {"step": {"learning_rate": 1e-4, "inverse_time": 0.5}},
    **{name_of(estimator): stateful(estimator) for estimator in ESTIMATORS},
}


@pytest.mark.parametrize(
    "changes",
    long_values_except(CHANGES, "server states", "device states", "byz-vr-marina(probability=0.3)"),
)
def test_continues_as_if_it_had_never_stopped(changes: dict[str, Any]) -> None:
    prepared = eleven(changes)

    assert run(prepared, resume=True) == run(prepared, resume=False)


def test_restores_every_field_of_the_servers_state(monkeypatch: pytest.MonkeyPatch) -> None:
    values: dict[str, Any] = {
        "round": 9,
        "model": np.arange(6.0),
        "estimator_states": {4: {"estimate": np.ones(6)}},
        "last_accepted": {0: LastAccepted(3), 4: LastAccepted(9, 2**32 - 1)},
        "aggregate": np.full(6, 3.0),
        "aggregator_state": {"rows": np.arange(3)},
        "step_state": {"momentum": np.full(6, 2.0)},
        "sent": SentModel(np.full(6, 4.0), 2**64 - 1, (UPDATE,)),
        "buffers": np.array([5.0, 6.0]),
        "discarded": 7,
        "buffer_history": BufferHistory(np.array([2**64 - 1, 8], "u8"), np.array([0, 1], "u1")),
    }
    assert values.keys() == {field.name for field in fields(ServerState)}
    state = ServerState(**values)
    method = small("downlink.bits=4").method
    monkeypatch.setattr(type(method), "initial_buffers", property(lambda _: np.zeros(2)))

    snapshot = through_a_file(Snapshot.from_states(state, {}, {}, {}, {}))

    np.testing.assert_equal(asdict(snapshot.server_state(method)), asdict(state))


def test_restores_the_devices_and_the_hooks() -> None:
    every_field = [{name: np.full(6, index)} for index, name in enumerate(DeviceState._fields)]
    devices = {1: DeviceState(*every_field), 10: DeviceState({}, {"direction": np.ones(2)})}
    # One name is a prefix of the other.
    hooks = {
        "audit": HookState({"count": 1}, {"a/b": np.ones(2)}),
        "audits": HookState({"count": 2}, {"c": np.zeros(3)}),
    }
    state = ServerState(9, np.arange(6.0))

    snapshot = through_a_file(
        Snapshot.from_states(state, {3: 2**40, 1: 5}, hooks, {"absent": [2]}, devices)
    )

    assert snapshot.samples() == {1: 5, 3: 2**40}
    assert snapshot.absent() == {2}
    np.testing.assert_equal(snapshot.device_states(), devices)
    np.testing.assert_equal(snapshot.hook_states(), hooks)


def test_an_audited_run_restores_everything_that_it_has_saved() -> None:
    prepared = small(
        "rounds=4",
        "attack.schedule.first=1",
        "audit.heterogeneous=[4]",
        aggregator={"before": [{"kind": "arc"}]},
        audit={"per_round": 3},
    )
    simulation = Simulation(prepared)

    for _ in range(3):
        simulation.record(simulation.run_round())
        saved = simulation.snapshot()
        saved_again = Simulation(prepared, snapshot=through_a_file(saved)).snapshot()

        assert json.dumps(saved_again.values, sort_keys=True) == json.dumps(
            saved.values, sort_keys=True
        )
        np.testing.assert_equal(saved_again.arrays, saved.arrays)
    assert simulation.session.totals.findings


def test_has_server_and_device_states_of_the_last_recorded_round() -> None:
    simulation = Simulation(small(estimator={"kind": "byz-dm21"}, compressor={"kind": "identity"}))
    simulation.record(simulation.run_round())
    recorded = simulation.snapshot()

    simulation.run_round()

    snapshot = simulation.snapshot()
    assert (snapshot.round, simulation.session.state.round) == (1, 2)
    assert any(path.startswith("devices/") for path in snapshot.arrays)
    np.testing.assert_equal(snapshot.arrays, recorded.arrays)


@pytest.mark.parametrize("model", [None, np.zeros(5), np.zeros(6, np.float32)])
def test_must_have_the_experiments_model(model: Any) -> None:
    arrays = {} if model is None else {"model": model}

    with raises("mismatch"):
        Snapshot(1, arrays).server_state(METHOD)


@pytest.mark.parametrize(("saved", "expected"), [(2, 0), (0, 2), (1, 2)])
def test_must_have_the_experiments_buffers(saved: int, expected: int, monkeypatch: Any) -> None:
    monkeypatch.setattr(type(METHOD), "initial_buffers", property(lambda _: np.zeros(expected)))
    state = ServerState(1, np.zeros(6), buffers=np.zeros(saved))

    with raises("mismatch"):
        Snapshot.from_states(state, {}, {}, {}, {}).server_state(METHOD)


def test_a_run_without_optional_states_saves_none_and_restores_the_defaults() -> None:
    state = ServerState(9, np.arange(6.0))

    snapshot = Snapshot.from_states(state, {}, {}, {}, {}).with_transit({}, None, None)
    snapshot = through_a_file(snapshot)

    assert snapshot.arrays.keys() == {"model", "samples", "last_accepted"}
    assert snapshot.values == {"hooks": {}}
    assert snapshot.delta_base(METHOD, state) is None
    assert (snapshot.absent(), snapshot.samples(), snapshot.device_states()) == (set(), {}, {})
    np.testing.assert_equal(asdict(snapshot.server_state(METHOD)), asdict(state))


def test_restores_the_messages_in_transit() -> None:
    method = small("downlink.bits=4").method
    updates = tuple(UPDATE._replace(round=round) for round in (7, 8))
    sent = SentModel(np.ones(6), 5, updates)
    state = ServerState(9, np.arange(6.0), sent=sent)
    previous = plan_round(METHOD, ServerState(8, np.full(6, 8.0)))
    plain = Snapshot.from_states(state, {}, {}, {}, {})

    snapshot = plain.with_transit({"now": 2.5}, sent, previous, buffer_ids=[((0, 1), 7)])
    snapshot = through_a_file(snapshot)

    assert plain.values == {"hooks": {}}
    assert snapshot.values == {"hooks": {}, "clock": {"now": 2.5}, "buffer_ids": [[[0, 1], 7]]}
    np.testing.assert_equal(asdict(snapshot.server_state(method)), asdict(state))
    base = snapshot.delta_base(METHOD, replace(state, sent=None))
    assert base is not None
    assert (base.round, base.model.tolist()) == (8, [8] * 6)


class TestFixedSettings:
    default = fixed_settings(read_experiment(tables()))

    def settings(self, *assignments: str, **changes: Any) -> dict[str, Any]:
        return fixed_settings(read_experiment(tables(*assignments, **changes)))

    @pytest.mark.parametrize(
        "assignment",
        [
            "name='other'",
            "rounds=1000",
            "devices.deadline_s=0.5",
            "devices.quorum=3",
            "devices.too_few='skip'",
            "devices.wait_budget=2.0",
            "devices.missing='slow'",  # the default, written out
        ],
    )
    def test_omits_the_keys_that_may_change_on_resume(self, assignment: str) -> None:
        assert self.settings(assignment) == self.default

    @pytest.mark.parametrize(
        "assignment",
        [
            "seed=2",
            "devices.count=6",
            "devices.byzantine=[0]",
            "devices.tolerate=2",
            "devices.missing='fault'",
            "problem.dimension=7",
            "coding.load=3",
            "compressor.keep=3",
            "aggregator.trim=0",
            "attack.factor=-1.0",
            "step.learning_rate=1e-5",
            "downlink.dtype='float32'",
            "sampling.batch_size=1",
            "estimator.biased=false",
        ],
    )
    def test_differs_for_a_different_experiment(self, assignment: str) -> None:
        assert self.settings(assignment) != self.default

    def test_has_the_quorum_if_it_decides_which_rounds_are_skipped(self) -> None:
        skipping = self.settings("devices.too_few='skip'", "devices.quorum=4")

        assert skipping != self.settings("devices.too_few='skip'", "devices.quorum=3")
        assert skipping != self.settings("devices.too_few='repeat'", "devices.quorum=4")
