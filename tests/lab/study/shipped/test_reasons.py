"""Check our explanations of the claims about Figures 4, 5 and 6 that do not hold."""

from typing import Any

import numpy as np
import pytest
from numpy.typing import NDArray
from support.samples import context, permutation_of

from comlad.algorithms.aggregation import AGGREGATORS, PREAGGREGATORS
from comlad.experiment import read_experiment
from comlad.rounds import RoundPlan, ServerState, byzantine_devices, device_messages
from comlad_lab.study import read_study, study_file
from comlad_server.rounds import plan_round
from comlad_server.setup import PreparedRun, prepare

N = 100
ROUNDS = 20


def experiments(figure: str) -> dict[str, dict[str, Any]]:
    """The experiments of a figure, by method."""
    study = read_study(study_file(figure))
    return {str(variant): dict(variant.tables) for variant in study.variants()}


FIGURE_4 = experiments("fig4")
FIGURE_6 = experiments("fig6")
MEAN = FIGURE_4["VA"]["aggregator"]
TRIMMED = FIGURE_4["CWTM"]["aggregator"]


def plans(prepared: PreparedRun) -> list[RoundPlan]:
    """The plans of some rounds, all at x_0."""
    model = np.zeros(prepared.objective.dimension)
    return [plan_round(prepared.method, ServerState(round, model)) for round in range(ROUNDS)]


def sent(prepared: PreparedRun, plan: RoundPlan) -> NDArray[np.float64]:
    group = prepared.device_group()
    payloads, _ = device_messages(group, plan.assignment_for(group.devices), {})
    vectors = np.zeros((N, prepared.method.width))
    for row, payload in zip(vectors, payloads, strict=True):
        assert payload is not None
        payload.write_to(row)
    return vectors


def honest(prepared: PreparedRun) -> list[int]:
    experiment = prepared.experiment
    byzantine = byzantine_devices(experiment.devices, experiment.seed)
    return [device for device in range(N) if device not in byzantine]


def largest(prepared: PreparedRun) -> tuple[NDArray[np.intp], float]:
    """The 20 subsets with the largest gradients at x_0, and their share of the squared norms."""
    gradients = prepared.objective.gradients(np.zeros(N), np.arange(N))
    squared = (gradients**2).sum(axis=1)
    chosen = np.argsort(-squared)[:20]
    return chosen, float(squared[chosen].sum() / squared.sum())


@pytest.mark.parametrize(("figure", "part"), [(FIGURE_4, 0.4), (FIGURE_6, 0.1)])
def test_the_mean_under_attack_is_a_multiple_of_the_true_mean(
    figure: dict[str, dict[str, Any]], part: float
) -> None:
    byzantine = next(iter(figure.values()))["devices"]["byzantine"]
    vectors = np.ones((N, 3))
    vectors[:byzantine] *= -2

    assert AGGREGATORS.read(MEAN)(vectors, context(byzantine)) == pytest.approx(part)


def test_a_trimmed_mean_that_trims_too_little_is_a_multiple_of_the_true_mean() -> None:
    vectors = np.ones((N, 3))
    vectors[:20] *= -2

    assert AGGREGATORS.read(TRIMMED)(vectors, context(20)) == pytest.approx(0.625)


@pytest.mark.long
@pytest.mark.parametrize("seed", range(2))
def test_nnm_without_redundancy_suppresses_large_gradients(seed: int) -> None:
    prepared = prepare(read_experiment(FIGURE_4["CWTM-NNM"] | {"seed": seed}))
    nnm, mark = PREAGGREGATORS.read({"kind": "nnm"}), 1e-3  # moves no neighbour
    weights = np.zeros(N)
    times = np.zeros(N)

    for plan in plans(prepared):
        mixed = nnm(np.hstack([sent(prepared, plan), mark * np.eye(N)]), context(20))
        weight = mixed[:, N:].mean(axis=0) / mark * N  # per device; 1 for the plain mean
        devices = honest(prepared)
        subsets = permutation_of(plan)[plan.tasks][devices]
        weights[subsets] += weight[devices]
        times[subsets] += 1

    weights /= times
    chosen, part = largest(prepared)
    assert weights[chosen].mean() < 0.5
    assert np.delete(weights, chosen).mean() == pytest.approx(1.25, abs=0.02)
    assert 0.6 < part < 0.75


@pytest.mark.long
@pytest.mark.parametrize("seed", range(2))
def test_a_trimmed_mean_of_sparse_vectors_is_smaller_than_their_mean(seed: int) -> None:
    prepared = prepare(read_experiment(FIGURE_6["Com-CWTM"] | {"seed": seed}))
    gradients = prepared.objective.gradients(np.zeros(N), np.arange(N))
    truth = gradients.mean(axis=0)
    rule = AGGREGATORS.read(TRIMMED)

    steps = [rule(sent(prepared, plan), context(30)) for plan in plans(prepared)]

    part = np.mean(steps, axis=0) @ truth / (truth @ truth)
    assert 0 < part < 0.1  # in expectation, the same as for their mean


@pytest.mark.long
@pytest.mark.parametrize("seed", range(2))
def test_thresholding_drops_half_of_the_large_honest_gradients(seed: int) -> None:
    tables = FIGURE_6["Com-TGN"]
    prepared = prepare(read_experiment(tables | {"seed": seed}))
    chosen, _ = largest(prepared)
    dropped = 0
    held = 0

    for plan in plans(prepared):
        norms = np.linalg.norm(sent(prepared, plan), axis=1)
        longest = set(np.argsort(-norms)[: round(tables["aggregator"]["beta"] * N)].tolist())
        subsets = permutation_of(plan)[plan.tasks]
        holders = [device for device in honest(prepared) if subsets[device] in chosen]
        dropped += len(longest.intersection(holders))
        held += len(holders)

    assert 0.4 < dropped / held < 0.65


def test_heterogeneity_scales_the_labels_of_figure_5() -> None:
    figure = experiments("fig5")

    low, high = (
        prepare(read_experiment(figure[f"σ_H = {value}, CWTM"])).data.train
        for value in ("0", "0.1")
    )

    factors = np.sqrt(1 + np.arange(1, N + 1) / 10)
    assert (factors[0], factors[-1]) == pytest.approx((1.05, 3.3), abs=0.02)
    assert np.array_equal(low["features"], high["features"])
    # Labels have a standard deviation of 100, and noise of 1, which is not scaled.
    assert high["targets"] == pytest.approx(factors * low["targets"], abs=10)
