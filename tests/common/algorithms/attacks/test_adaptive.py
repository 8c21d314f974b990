"""Adaptive attacks, and the schedules that every attack can follow."""

from dataclasses import replace
from typing import Any

import numpy as np
import pytest
from support.attack_samples import BACKDOORS, DEFAULT_ATTACKS, view_of
from support.expected_errors import raises
from support.samples import first_plan, small

from comlad.algorithms.aggregation import Aggregation
from comlad.algorithms.aggregation._reference import MoNNA
from comlad.algorithms.attacks import HonestVectors, Schedule
from comlad.algorithms.attacks._hiding import ALittleIsEnough
from comlad.algorithms.attacks._optimal import aggregator_effect
from comlad.algorithms.attacks._poisoning import ModelReplacement
from comlad.algorithms.attacks._reversed import NormHiding
from comlad.config.fields import read_fields
from comlad.experiment.toml_tables import read_experiment, write_experiment
from comlad.rounds.device import device_messages
from comlad_cli.engines.inprocess.simulation import Simulation
from comlad_server.setup.prepared import PreparedRun

RAND_K = {"kind": "random-sparsification", "keep": 0.3}
KEY = bytes(16)


def digits(attack: dict[str, Any] | None, **changes: Any) -> PreparedRun:
    """Ten devices with one class per subset, of which device 0 is Byzantine."""
    tables = {
        "devices": {"count": 10, "byzantine": [0] if attack else 0, "tolerate": 1},
        "problem": {"kind": "softmax-regression", "data": "digits", "split": "label"},
        "coding": {"tasks": "redrawn"},
        "compressor": None,
        "aggregator": None,
        "attack": attack,
        "step": {"learning_rate": 0.5},
    }
    return small(**tables | changes)


def final_model(prepared: PreparedRun) -> bytes:
    simulation = Simulation(prepared)
    for _ in range(prepared.experiment.rounds):
        simulation.run_round()
    return simulation.session.state.model.tobytes()


def first_payloads(prepared: PreparedRun) -> list[Any]:
    assignment = first_plan(prepared).assignment_for(range(10))
    return device_messages(prepared.device_group(), assignment, {})[0]


@pytest.mark.parametrize(
    ("kind", "changes"),
    [
        ("model-negation", {}),
        ("class-swap", {"compressor": RAND_K}),
        ("model-negation", {"compressor": RAND_K | {"scaled": False}}),
        ("class-swap", {"compressor": RAND_K | {"index": "seeded"}}),
        ("model-negation", {"compressor": [RAND_K, {"kind": "natural"}]}),
        ("class-swap", {"local": {"steps": 2, "learning_rate": 0.1}}),
    ],
    ids=["dense", "rand-k", "unscaled", "seeded", "chain", "local steps"],
)
def test_the_update_is_slightly_longer_than_the_honest_ones(
    kind: str, changes: dict[str, Any]
) -> None:
    attack, *honest = (
        np.linalg.norm(each.values) for each in first_payloads(digits({"kind": kind}, **changes))
    )

    assert 0.9 < attack / max(honest) < 1.6


def test_model_negation_sends_a_trained_model() -> None:
    prepared = digits({"kind": "model-negation"})

    sent = first_payloads(prepared)[0].values

    assert prepared.objective.evaluate(sent)["accuracy"] > 0.9


def test_class_swap_trains_the_model_to_confuse_classes() -> None:
    prepared = digits({"kind": "class-swap"})

    model = -first_payloads(prepared)[0].values.reshape(-1, 10)

    assert prepared.objective.evaluate(model[:, ::-1].ravel())["accuracy"] > 0.6


def test_selective_omission_withholds_exactly_the_chosen_classes() -> None:
    attack = {"kind": "selective-omission", "classes": [2, 5]}
    devices = {"count": 10, "byzantine": [*range(4)]}
    problem = {"kind": "softmax-regression", "split": "label", "split_among": "all"}
    fixed = {"devices": devices, "problem": problem, "coding": {"tasks": "fixed"}}

    payloads = first_payloads(digits(attack, **fixed))

    assert [device for device, each in enumerate(payloads) if each is None] == [2]


@pytest.mark.parametrize(("suppressed", "silent"), [(0, [0]), (1, [9])])
def test_selective_omission_numbers_the_two_classes_of_logistic_regression_from_zero(
    suppressed: int, silent: list[int]
) -> None:
    attack = {"kind": "selective-omission", "classes": [suppressed]}
    devices = {"count": 10, "byzantine": [0, 9]}
    problem = {"kind": "logistic-regression", "split": "label", "split_among": "all"}
    fixed = {"devices": devices, "problem": problem, "coding": {"tasks": "fixed"}}

    payloads = first_payloads(digits(attack, **fixed))

    assert [device for device, each in enumerate(payloads) if each is None] == silent


def test_selective_omission_does_not_take_whole_regression_targets_for_classes() -> None:
    attack = {"kind": "selective-omission", "classes": [2]}
    devices = {"count": 10, "byzantine": [*range(4)]}
    problem = {"kind": "ridge-regression", "data": "digits", "standardize": False, "split": "iid"}
    fixed = {"devices": devices, "problem": problem, "coding": {"tasks": "fixed"}}

    payloads = first_payloads(digits(attack, **fixed))

    assert [device for device, each in enumerate(payloads) if each is None] == [2]


@pytest.mark.parametrize("kind", ["linear-regression", "least-squares", "quadratic"])
def test_selective_omission_withholds_subsets_if_there_are_no_classes(kind: str) -> None:
    attack = {"kind": "selective-omission", "classes": [2, 5]}
    devices = {"count": 10, "byzantine": [*range(4)]}
    fixed = {"devices": devices, "problem": {"kind": kind}, "coding": {"tasks": "fixed"}}

    payloads = first_payloads(digits(attack, **fixed))

    assert [device for device, each in enumerate(payloads) if each is None] == [2]


@pytest.mark.parametrize(
    ("table", "expected"),
    [
        ({}, [0, 1, 2, 3, 4, 5, 6, 7]),
        ({"first": 2, "last": 4}, [2, 3, 4]),
        ({"rounds": [6, 1, 3], "first": 2}, [3, 6]),
        ({"first": -3}, [5, 6, 7]),
        ({"first": 4, "last": -3}, [4, 5]),
        ({"first": -20, "last": -7}, [0, 1]),
        ({"turns": 3}, [1, 4, 7]),
        ({"probability": 0.0}, []),
    ],
)
def test_a_schedule_selects_rounds(table: dict[str, Any], expected: list[int]) -> None:
    schedule = read_fields(Schedule, table).resolved(rounds=8)

    assert [t for t in range(8) if schedule.is_active(t, 4, KEY)] == expected


@pytest.mark.parametrize(("first", "last"), [(3, 2), (-2, -3), (-2, 5), (6, -3)])
def test_a_schedule_cannot_end_before_it_starts(first: int, last: int) -> None:
    with raises("invalid-value", "last"):
        Schedule(first, last).resolved(rounds=8)


def test_a_schedule_attacks_with_its_probability() -> None:
    assert 160 < sum(Schedule(probability=0.2).is_active(t, 0, KEY) for t in range(1000)) < 240


@pytest.mark.parametrize(
    ("key", "value"),
    [("rounds", (-1,)), ("rounds", ()), ("turns", 0), ("probability", 1.5)],
)
def test_invalid_schedules_are_refused(key: str, value: Any) -> None:
    with raises("invalid-value", key):
        Schedule(**{key: value})


@pytest.mark.parametrize(
    ("kinds", "changes"),
    [
        ([kind for kind in DEFAULT_ATTACKS if kind not in BACKDOORS], {}),
        (sorted(BACKDOORS), {"problem": {"kind": "softmax-regression"}}),
    ],
    ids=["untargeted", "backdoors"],
)
def test_every_attack_is_honest_outside_its_schedule(
    kinds: list[str], changes: dict[str, Any]
) -> None:
    honest = final_model(small(attack={"kind": "sign-flip", "factor": 1}, rounds=2, **changes))

    for kind in kinds:
        scheduled = small(attack={"kind": kind, "schedule": {"first": 2}}, rounds=2, **changes)
        assert final_model(scheduled) == honest, kind


def test_an_attack_keeps_its_state_while_it_waits() -> None:
    def model(**attack: Any) -> bytes:
        return final_model(small(attack={"kind": "replay", "delay": 2, **attack}))

    assert model(schedule={"rounds": [2]}) == model() != model(schedule={"rounds": [1]})


def test_a_schedule_is_saved_with_the_experiment() -> None:
    experiment = small("attack.schedule.rounds=[1, 2]").experiment

    assert read_experiment(write_experiment(experiment)) == experiment != small().experiment


def test_model_replacement_boosts_by_the_participants_of_a_round() -> None:
    view = replace(view_of(np.ones((100, 3))), participants=20)

    assert ModelReplacement(f=2)(view) == pytest.approx(10 * view.honest)


def test_norm_hiding_keeps_all_attackers_if_the_kept_count_is_rounded_up() -> None:
    view = view_of(np.arange(1.0, 11)[:, None], 9, byzantine=[8, 9])

    # (1 − 0.7) × 10 is slightly above 3, and the aggregator keeps three vectors.
    assert 1 < np.linalg.norm(NormHiding(beta=0.7, f=2)(view)) < 2


def test_an_optimized_attack_knows_which_device_is_trusted() -> None:
    honest = HonestVectors(lambda: np.array([[0.0], [1], [2], [10]]), devices=[2, 3, 4, 5])
    view = replace(view_of(np.zeros((6, 1))), honest_vectors=honest)

    effect = aggregator_effect(view, Aggregation(MoNNA(trusted=5)), 2, None)

    # Device 5 sent 10, and its three nearest neighbors are the honest ones.
    assert effect(np.array([-100.0])) == pytest.approx([0])


def test_an_omniscient_attack_is_told_the_ids_of_the_honest_devices(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    seen = []
    monkeypatch.setattr(ALittleIsEnough, "__call__", lambda _, view: seen.append(view))

    first_payloads(digits({"kind": "alie"}))

    assert [view.honest_vectors.devices for view in seen] == [[*range(1, 10)]]
