"""A problem with float32 gradients, as neural networks have, over the network and in process."""

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from numpy.typing import NDArray
from support.attack_samples import DEFAULT_ATTACKS
from support.cluster import PATIENCE_S
from support.expected_errors import raises
from support.parity import compare_engines
from support.samples import close_with, initial_state

from comlad.experiment.toml_tables import read_experiment
from comlad.problems import PROBLEMS, Data, SoftmaxRegression
from comlad.problems._regression import SoftmaxObjective
from comlad.rounds.device import device_messages
from comlad_server.setup.prepare import prepare
from comlad_server.setup.prepared import PreparedRun
from comlad_server.training.round import plan_round

pytestmark = pytest.mark.integration


class Float32Objective(SoftmaxObjective):
    dtype = np.dtype(np.float32)

    def gradients(self, model: NDArray[Any], subsets: NDArray[np.intp]) -> NDArray[Any]:
        assert model.dtype == np.float32
        return super().gradients(model, subsets).astype(np.float32)

    def sampled_gradients(
        self, model: NDArray[Any], subsets: NDArray[np.intp], samples: Sequence[NDArray[np.intp]]
    ) -> NDArray[Any]:
        assert model.dtype == np.float32
        return super().sampled_gradients(model, subsets, samples).astype(np.float32)


@dataclass(frozen=True, slots=True)
class Float32Regression(SoftmaxRegression):
    def objective(self, data: Data) -> Float32Objective:
        return Float32Objective(data)


@pytest.fixture(autouse=True)
def float32_problem(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(PROBLEMS.builtin, "float32", Float32Regression)


def prepared(**tables: Any) -> PreparedRun:
    small: dict[str, Any] = {
        "rounds": 5,
        "devices": {"count": 6, "byzantine": 2, "deadline_s": PATIENCE_S},
        "problem": {"kind": "float32", "split": "dirichlet"},
        "sampling": {"batch_size": 3},
        "aggregator": {"kind": "trimmed-mean", "before": [{"kind": "nnm"}]},
        "attack": {"kind": "sign-flip"},
        "step": {"learning_rate": 0.5},
    }
    return prepare(read_experiment(small | tables))


@pytest.mark.parametrize(
    "tables",
    [
        {"coding": {"load": 3}, "attack": {"kind": "alie", "z": 1.5}},
        pytest.param(
            {"compressor": {"kind": "random-sparsification", "keep": 0.2, "index": "common"}},
            marks=pytest.mark.long,
        ),
        pytest.param(
            {"compressor": {"kind": "qsgd", "levels": 4}, "downlink": {"delta": True}},
            marks=pytest.mark.long,
        ),
        pytest.param(
            {
                "estimator": {"kind": "byz-vr-dm21"},
                "compressor": {"kind": "top-k", "keep": 0.1},
                "attack": {"kind": "mimic"},
            },
            marks=pytest.mark.long,
        ),
        pytest.param(
            {
                "coding": {"kind": "draco-cyclic", "load": 5},
                "sampling": {},
                "aggregator": {"kind": "mean"},
            },
            marks=pytest.mark.long,
        ),
    ],
    ids=["alie", "common mask", "qsgd", "byz-vr-dm21", "draco-cyclic"],
)
def test_loopback_gives_the_results_of_the_simulation(
    tables: dict[str, Any], tmp_path: Path
) -> None:
    summary = compare_engines(prepared(**tables), tmp_path, 2)

    assert summary["faults"]["rejected"] == 0
    assert summary["loss"]["final"] < summary["loss"]["initial"]


@pytest.mark.long
def test_model_and_vectors_take_four_bytes_a_coordinate(tmp_path: Path) -> None:
    summary = compare_engines(prepared(rounds=1), tmp_path, 1)

    assert summary["bytes"]["up"]["payload"] == 6 * 650 * 4
    assert summary["bytes"]["down"]["payload"] == 6 * 650 * 4


@pytest.mark.parametrize("kind", sorted(set(DEFAULT_ATTACKS) - {"crash", "dishonest-majority"}))
def test_attacks_send_float32(kind: str) -> None:
    experiment = prepared(attack={"kind": kind}, sampling={})
    group = experiment.device_group()
    plan = plan_round(experiment.method, initial_state(experiment))

    payloads, _ = device_messages(group, plan.assignment_for(range(6)), {})

    for payload in payloads:
        if payload is not None:
            assert payload.values.dtype == np.float32


def test_the_server_keeps_model_and_momentum_in_float32() -> None:
    experiment = prepared(step={"learning_rate": 0.5, "momentum": 0.9})
    state = initial_state(experiment)
    plan = plan_round(experiment.method, state)
    payloads, _ = device_messages(experiment.device_group(), plan.assignment_for(range(6)), {})

    state, _ = close_with(experiment, plan, state, dict(enumerate(payloads)))  # type: ignore[arg-type]

    assert state.model.dtype == state.step_state["momentum"].dtype == np.float32
    assert plan_round(experiment.method, state).model is state.model


def test_rejects_a_float64_model_for_float32_gradients() -> None:
    with raises("invalid-value", "downlink.dtype"):
        prepared(downlink={"dtype": "float64"})
