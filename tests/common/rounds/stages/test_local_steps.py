"""Local steps with plain SGD, as in FedAvg."""

from typing import Any

import numpy as np
import pytest
from numpy.typing import NDArray
from support.samples import dense, first_plan, initial_state, payloads_for, small
from support.simulated_rounds import simulate

from comlad.problems.datasets import Data, select_subsets
from comlad.rounds.stages.local_steps import Local, LocalTraining
from comlad_server.setup.prepared import PreparedRun

UNEVEN: dict[str, Any] = {
    "devices": {"count": 5},
    "attack": None,
    "problem": {"kind": "least-squares", "samples": 23, "dimension": 30},
    "coding": {"tasks": "fixed"},
    "compressor": {"kind": "identity", "dtype": "float64"},
    "aggregator": None,
    "step": {"learning_rate": 0.3},
}


def fedavg(prepared: PreparedRun, rounds: int, steps: int, rate: float) -> NDArray[np.float64]:
    """The model of FedAvg with all samples in each step, written out for least squares."""
    data = prepared.data.train
    features = data["features"].astype(float)
    targets = data["targets"].astype(float)
    ends = np.cumsum(data["sizes"])[:-1].tolist()
    subsets = list(zip(np.split(features, ends), np.split(targets, ends), strict=True))
    assert len({len(labels) for _, labels in subsets}) > 1
    model = np.zeros(features.shape[1])
    for _ in range(rounds):
        average = np.zeros_like(model)
        for z, y in subsets:
            local = model.copy()
            for _ in range(steps):
                local -= rate * (z @ local - y) @ z / len(y)
            average += len(y) / len(targets) * local
        model = average
    return model


def test_equal_fedavg_with_the_mean() -> None:
    prepared = small("local.steps=4", "rounds=3", **UNEVEN)
    *_, (state, _) = simulate(prepared)

    expected = fedavg(prepared, rounds=3, steps=4, rate=0.3)
    assert state.model == pytest.approx(expected, rel=1e-12)


def test_have_their_own_learning_rate() -> None:
    prepared = small("local.steps=4", "local.learning_rate=0.1", **UNEVEN)

    sent = [dense(payload) for payload in payloads_for(prepared, first_plan(prepared))]

    x = fedavg(prepared, rounds=1, steps=4, rate=0.1)
    assert np.mean(sent, axis=0) == pytest.approx(-x / 0.1, rel=1e-12)


def test_draw_a_new_minibatch_for_each_step() -> None:
    seen: list[list[int]] = []

    class Recorded:
        dtype = np.dtype(np.float64)
        threads = 1
        sizes = np.array([9, 9])

        def sampled_gradients(self, model: Any, subsets: Any, samples: Any) -> Any:
            seen.extend(positions.tolist() for positions in samples)
            return np.ones((len(subsets), 2))

    minibatches = [np.array([[0, 1], [2, 3], [4, 5]]), np.array([[6, 7], [8, 0], [1, 2]])]
    recorded: Any = Recorded()
    objective = LocalTraining(recorded, Local(3, 0.1))

    sums = objective.sampled_gradients(np.zeros(2), np.array([1, 0]), minibatches)

    assert sums.tolist() == [[3, 3], [3, 3]]
    assert seen == [[0, 1], [2, 3], [4, 5], [6, 7], [8, 0], [1, 2]]


def test_do_not_depend_on_the_other_subsets() -> None:
    whole = small(**UNEVEN)
    own = np.array([1, 4])
    objective: Any = whole.objective
    train = select_subsets(whole.data.train, own, objective.scales)
    part = whole.experiment.problem.objective(Data(train))

    model = np.ones(objective.dimension)
    few, every = (LocalTraining(each, Local(3, 0.1)) for each in (part, objective))

    assert few.gradients(model, own).tobytes() == every.gradients(model, own).tobytes()


def test_use_full_gradients_if_the_problem_has_no_samples() -> None:
    changes = UNEVEN | {"problem": {"kind": "quadratic", "dimension": 6}}
    prepared = small("local.steps=3", "local.learning_rate=0.01", **changes)
    plan = first_plan(prepared)

    sent = [dense(payload) for payload in payloads_for(prepared, plan)]

    for subset, vector in enumerate(sent):
        local = initial_state(prepared).model
        for _ in range(3):
            local = local - 0.01 * prepared.objective.gradients(local, np.array([subset]))[0]
        assert vector == pytest.approx((plan.model - local) / 0.01, rel=1e-9)


def test_keep_the_type_of_the_objective() -> None:
    class Single:
        dtype = np.dtype(np.float32)
        threads = 2
        sizes = np.array([3, 1])

        def gradients(self, model: Any, subsets: Any) -> Any:
            assert model.dtype == np.float32
            return np.tile(model + np.float32(1), (len(subsets), 1))

    single: Any = Single()
    objective = LocalTraining(single, Local(5, 0.1))

    gradients = objective.gradients(np.zeros(3, np.float32), np.array([0, 1]))

    assert objective.dtype == gradients.dtype == np.float32


def test_one_step_is_the_gradient() -> None:
    prepared = small("local.steps=1")

    assert prepared.method.local.update_objective is prepared.objective
