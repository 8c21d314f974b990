"""Each estimator against a second, plain implementation of its paper's recursion, bit for bit."""

from functools import partial
from typing import Any, cast

import numpy as np
import pytest
from numpy.random import Generator
from numpy.typing import NDArray
from support.recursions import RECURSIONS, Device
from support.samples import name_of
from support.simulated_rounds import simulate

from comlad.algorithms.compression import Draws
from comlad.algorithms.estimators import ESTIMATORS, LocalGradient
from comlad.algorithms.estimators._unbiased import WorkerMomentum
from comlad.experiment.toml_tables import read_experiment
from comlad.problems import FiniteSumObjective
from comlad.rng import (
    DeviceRandomStream,
    RandomStream,
    device_generator,
    device_key,
    server_generator,
)
from comlad_server.setup.prepare import prepare
from comlad_server.setup.prepared import PreparedRun

ROUNDS = 5
DEVICES = 3
DIMENSION = 30
KEEP = 6
RATE = 0.05
SEED = 3
# With this seed, round 3 is the only full round after the first.
PROBABILITY = 0.15

TOP: dict[str, Any] = {"kind": "top-k", "keep": KEEP}
RANDOM: dict[str, Any] = {"kind": "random-sparsification", "keep": KEEP}
UNSCALED: dict[str, Any] = {**RANDOM, "scaled": False}
WARM = {"start": "warm"}
VR: dict[str, Any] = {"kind": "byz-vr-dm21", "eta": 0.2}

METHODS: list[tuple[dict[str, Any], dict[str, Any], dict[str, Any]]] = [
    ({"kind": "plain"}, RANDOM, {}),
    ({"kind": "ef14", "decay": 0.9}, TOP, {"decay": 0.9}),
    ({"kind": "ef21", **WARM}, UNSCALED, {"warm": True}),
    ({"kind": "ef21-sgdm", "eta": 0.3}, TOP, {"eta": 0.3}),
    ({"kind": "byz-dm21", "eta": 0.2, **WARM}, TOP, {"eta": 0.2, "warm": True}),
    ({**VR, **WARM}, TOP, {"eta": 0.2, "warm": True}),
    ({"kind": "byz-vr-marina", "probability": PROBABILITY}, RANDOM, {}),
    ({"kind": "byz-dasha-page", "probability": PROBABILITY}, RANDOM, {"a": 1 / (2 * 4.0 + 1)}),
    ({"kind": "diana"}, RANDOM, {"alpha": 1 / (1 + 4.0)}),
    ({"kind": "momentum", "momentum": 0.5, "biased": True}, TOP, {"beta": 0.5}),
    ({"kind": "rosdhb"}, {**RANDOM, "index": "common"}, {"beta": 0.9}),
]


def test_has_a_recursion_for_every_estimator() -> None:
    kinds = {table["kind"] for table, _, _ in METHODS}
    assert kinds == set(RECURSIONS) == set(ESTIMATORS.builtin)


CASES = [(*method, 1) for method in METHODS]
CASES.append((VR, TOP, {"eta": 0.2}, 3))


@pytest.mark.parametrize(
    ("estimator", "compressor", "letters", "batch"),
    CASES,
    ids=[
        f"{name_of(method)},{compressor['kind']},{batch}" for method, compressor, _, batch in CASES
    ],
)
def test_agrees_with_the_papers_recursion(
    estimator: dict[str, Any], compressor: dict[str, Any], letters: dict[str, Any], batch: int
) -> None:
    prepared = prepare(
        read_experiment(
            {
                "seed": SEED,
                "rounds": ROUNDS,
                "devices": {"count": DEVICES},
                "problem": {"kind": "least-squares", "samples": 21, "dimension": DIMENSION},
                "coding": {"tasks": "fixed"},
                "sampling": {"batch_size": batch},
                "estimator": estimator,
                "compressor": compressor,
                "aggregator": {"kind": "mean"},
                "step": {"learning_rate": RATE},
            }
        )
    )
    devices = [RECURSIONS[estimator["kind"]](DIMENSION, **letters) for _ in range(DEVICES)]
    x = x_before = aggregate = np.zeros(DIMENSION)

    for t, (state, outcome) in enumerate(simulate(prepared)):
        full_round = t == 0 or is_full_round(estimator, t)
        estimates = []
        for i, device in enumerate(devices):
            everything = full_round and "probability" in estimator
            samples = None if everything else minibatch(prepared, i, t, batch)
            s, old = (gradient(prepared, point, i, samples) for point in (x, x_before))
            compress = partial(compressed, prepared, compressor, i, t)
            estimates.append(device.round(s, old, aggregate, full_round, compress))
        aggregate = np.stack(estimates).mean(axis=0)
        x_before = x
        x = x - RATE * aggregate
        assert outcome.skipped is None
        assert state.model.tobytes() == x.tobytes(), f"round {t}"
        assert_same_server_states(state.estimator_states, devices)

    assert prepared.objective.loss(x) < prepared.objective.loss(np.zeros(DIMENSION))


def assert_same_server_states(states: Any, devices: list[Device]) -> None:
    for i, device in enumerate(devices):
        vectors = [vector.tobytes() for vector in states.get(i, {}).values()]
        assert vectors == [vector.tobytes() for vector in device.server_state()]


def is_full_round(estimator: dict[str, Any], t: int) -> bool:
    return bool(draws_of_the_plan(t).random() < estimator.get("probability", 0.0))


def draws_of_the_plan(t: int) -> Generator:
    """The server's random draws of a round, after it has drawn the plan's id."""
    rng = server_generator(SEED, RandomStream.PLAN, t)
    rng.integers(2**32)
    return rng


def minibatch(prepared: PreparedRun, device: int, t: int, batch: int) -> NDArray[np.intp]:
    size = int(cast("FiniteSumObjective", prepared.objective).sizes[device])
    rng = device_generator(device_key(SEED, device), DeviceRandomStream.SAMPLING, t)
    if batch == 1:
        return rng.integers(size, size=1)
    return rng.choice(size, batch, replace=False, shuffle=False)


def gradient(
    prepared: PreparedRun, x: NDArray[np.float64], device: int, samples: NDArray[np.intp] | None
) -> NDArray[np.float64]:
    subset = np.array([device])
    if samples is None:
        return np.asarray(prepared.objective.gradients(x, subset)[0])
    objective = cast("FiniteSumObjective", prepared.objective)
    return np.asarray(objective.sampled_gradients(x, subset, [samples])[0])


def compressed(
    prepared: PreparedRun, table: dict[str, Any], device: int, t: int, vector: NDArray[np.float64]
) -> NDArray[np.float64]:
    """C(vector) as the server decodes it."""
    result = np.zeros(DIMENSION)
    if table is TOP:
        for q in sorted(range(DIMENSION), key=lambda q: (-abs(vector[q]), q))[:KEEP]:
            result[q] = np.float32(vector[q])
        return result
    generator = partial(
        device_generator, device_key(SEED, device), DeviceRandomStream.COMPRESSION, t
    )
    draws = Draws(generator, mask_key=draws_of_the_plan(t).bytes(16))
    prepared.experiment.compressor.compress(vector, draws).write_to(result)
    return result


def test_cold_worker_momentum_starts_at_zero() -> None:
    local = LocalGradient(np.zeros(1), np.array([8.0]), None, False)
    estimator = WorkerMomentum(momentum=0.75, start="cold")

    first, state = estimator.update(local, {})
    second, _ = estimator.update(local, state)

    assert [*first, *second] == [2, 3.5]
