"""A run that is stopped between any two rounds, and continues to the same model."""

import io
import json
from typing import Any

import numpy as np
import pytest
from support.attack_samples import ATTACKS_TO_TRY, attack_of
from support.expected_errors import raises
from support.samples import name_of, small, tables
from support.summaries import session_summary

from comlad.algorithms.attacks import StatefulAttack
from comlad.experiment import fixed_settings, read_experiment
from comlad.rounds import DeviceState, LastAccepted, ServerState
from comlad_lab.engines.inprocess import Simulation
from comlad_server.records import Participation
from comlad_server.session import Session, Snapshot
from comlad_server.setup import PreparedRun

ROUNDS = 5
# A device that misses every second round.
PARTICIPATION = [
    Participation(frozenset({4}) if round % 2 else frozenset()) for round in range(ROUNDS)
]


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
    while not simulation.session.is_over:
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
    {"kind": "byz-vr-dm21"},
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
    "centered-clipping": {"aggregator": {"kind": "centered-clipping"}},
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
    "a few evaluations": {"evaluation": {"every": 3}},
    "inverse_time": {"step": {"learning_rate": 1e-4, "inverse_time": 0.5}},
    "momentum": {"step": {"learning_rate": 1e-4, "momentum": 0.9, "cosine": True}},
    "adam": {"step": {"kind": "adam", "learning_rate": 1e-4}},
    **{name_of(estimator): stateful(estimator) for estimator in ESTIMATORS},
}


@pytest.mark.sampled
@pytest.mark.parametrize("changes", CHANGES.values(), ids=CHANGES)
def test_continues_as_if_it_had_never_stopped(changes: dict[str, Any]) -> None:
    prepared = eleven(changes)

    assert run(prepared, resume=True) == run(prepared, resume=False)


def test_has_all_parts_of_the_state() -> None:
    state = ServerState(
        9,
        np.arange(6.0),
        estimator_states={4: {"estimate": np.ones(6)}},
        last_accepted={0: LastAccepted(3), 4: LastAccepted(9, 2**32 - 1)},
        aggregate=np.zeros(6),
        aggregator_state={"rows": np.arange(3)},
        step_state={"momentum": np.full(6, 2.0)},
    )
    devices = {
        4: DeviceState({"momentum": np.zeros(6)}, {}, {"momentum": np.ones(6)}),
        7: DeviceState({}, {"direction": np.ones(2)}),
    }

    snapshot = through_a_file(Snapshot.from_states(state, {3: 40}, {}, {}, devices))

    found = snapshot.server_state(small().method)
    found_devices = snapshot.device_states()
    assert (found.round, snapshot.samples()) == (9, {3: 40})
    assert found.last_accepted == state.last_accepted
    np.testing.assert_equal(
        [
            found.model,
            found.estimator_states,
            found.aggregate,
            found.aggregator_state,
            found.step_state,
        ],
        [
            state.model,
            state.estimator_states,
            state.aggregate,
            state.aggregator_state,
            state.step_state,
        ],
    )
    np.testing.assert_equal(found_devices, devices)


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
        Session(small(), Snapshot(1, arrays))


class TestFixedSettings:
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
            "devices.repeats=0",
            "devices.missing='slow'",  # the default, written out
        ],
    )
    def test_omits_the_keys_that_may_change_on_resume(self, assignment: str) -> None:
        assert self.settings(assignment) == self.settings()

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
        assert self.settings(assignment) != self.settings()

    def test_has_the_quorum_if_it_decides_which_rounds_are_skipped(self) -> None:
        skipping = self.settings("devices.too_few='skip'", "devices.quorum=4")

        assert skipping != self.settings("devices.too_few='skip'", "devices.quorum=3")
        assert skipping != self.settings("devices.too_few='repeat'", "devices.quorum=4")
