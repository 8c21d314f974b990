"""Reassignment against devices that choose when to be silent."""

from collections.abc import Callable
from dataclasses import replace

import numpy as np
import pytest
from numpy.typing import NDArray
from support.samples import fresh_rng, permutation_of, small

from comlad.rounds.plan import RoundPlan, ServerState
from comlad_server.audit.reassignment import Reassignment
from comlad_server.training.hooks import HookState
from comlad_server.training.round import plan_round

pytestmark = pytest.mark.central

Silence = Callable[[int, int, int], bool]  # of the round, the device and its subset


def coverage(is_silent: Silence, tasks: str = "redrawn") -> NDArray[np.bool_]:
    """Whether each subset's reply arrived in each of 200 rounds, shape (200, 10)."""
    prepared = small(devices={"count": 10}, coding={"tasks": tasks}, attack=None, audit={})
    reassignment = Reassignment(prepared.method.device_count, ())
    covered = np.zeros((200, 10), bool)
    for round in range(200):
        drawn = plan_round(prepared.method, ServerState(round, np.zeros(6)))
        subsets = reassignment.reassigned(drawn).task_subsets(prepared.method.coding)[:, 0]
        assert sorted(subsets) == list(range(10))
        silent = [i for i, subset in enumerate(subsets) if is_silent(round, i, subset)]
        covered[round, np.delete(subsets, silent)] = True
        reassignment.missed(silent)
    return covered


@pytest.mark.parametrize(
    ("withheld", "tasks"),
    [([1, 3, 8, 9], "redrawn"), ([0, 1, 2, 3, 4, 5], "fixed")],
)
def test_withheld_subsets_go_to_the_devices_that_reply(withheld: list[int], tasks: str) -> None:
    covered = coverage(lambda _, device, subset: device < 4 and subset in withheld, tasks)

    assert covered.mean(axis=0).min() >= 0.9  # 0.6 with redrawn tasks, and 0 with fixed ones


@pytest.mark.parametrize(
    "is_silent",
    [
        lambda round, device, subset: True,
        pytest.param(lambda round, device, subset: subset != 0, marks=pytest.mark.long),
        lambda round, device, subset: subset != 0 or round > 150,  # first builds up a surplus
        pytest.param(
            lambda round, device, subset: subset == 0 and round % 4 == device,
            marks=pytest.mark.long,
        ),
        pytest.param(
            lambda round, device, subset: subset in (round // 5 % 10, 0), marks=pytest.mark.long
        ),
    ],
)
def test_no_strategy_of_four_devices_starves_a_subset(is_silent: Silence) -> None:
    covered = coverage(
        lambda round, device, subset: device < 4 and is_silent(round, device, subset)
    )

    assert covered.reshape(20, 10, 10).sum(axis=1).min() >= 3  # in any ten rounds
    assert covered.mean(axis=0).min() >= 0.59


def test_looking_more_reliable_than_honest_devices_gains_little() -> None:
    drops = fresh_rng().random((200, 10)) < 0.1

    covered = coverage(lambda round, i, subset: subset == 0 if i < 4 else bool(drops[round, i]))

    assert covered[:, 0].mean() > 0.7


def fixed_plan() -> RoundPlan:
    """A plan in which device i of 5 has subset i, although its task has a different number."""
    method = small(coding={"tasks": "fixed"}, audit={}).method
    plan = plan_round(method, ServerState(0, np.zeros(6)))
    return replace(plan, tasks=np.array([1, 2, 3, 4, 0]), permutation=np.array([4, 0, 1, 2, 3]))


def next_subsets(reassignment: Reassignment, plan: RoundPlan) -> list[int]:
    subsets: list[int] = permutation_of(reassignment.reassigned(plan))[plan.tasks].tolist()
    return subsets


def test_a_device_gets_its_own_subset_back_44_rounds_after_one_miss() -> None:
    plan = fixed_plan()
    reassignment = Reassignment(5, copies=())
    assert reassignment.reassigned(plan) is plan
    reassignment.missed([3])

    subsets = []
    for _ in range(46):
        subsets.append(next_subsets(reassignment, plan))
        reassignment.missed([])

    assert subsets == [[3, 1, 2, 0, 4]] * 45 + [[0, 1, 2, 3, 4]]


def test_a_subset_that_repeats_data_stays_with_its_device() -> None:
    plan = fixed_plan()
    reassignment = Reassignment(5, copies={0, 4})
    reassignment.reassigned(plan)

    reassignment.missed([3, 4])

    assert next_subsets(reassignment, plan) == [0, 3, 2, 1, 4]


def test_the_least_reliable_device_gets_the_least_missed_subset() -> None:
    scores = {"devices": np.array([0, 1, 0, 2, 0.0]), "subsets": np.array([3, 4, 2, 5, 1.0])}
    reassignment = Reassignment(5, copies=(), saved=HookState({}, scores))

    assert next_subsets(reassignment, fixed_plan()) == [0, 2, 1, 4, 3]


def test_a_score_is_the_discounted_number_of_misses() -> None:
    plan = fixed_plan()
    reassignment = Reassignment(5, copies=())
    for _ in range(2):
        reassignment.reassigned(plan)
        reassignment.missed([3])

    scores = reassignment.state().arrays

    assert scores["devices"].tolist() == [0, 0, 0, 1.9, 0]
    assert scores["subsets"].tolist() == [1, 0, 0, 0.9, 0]
