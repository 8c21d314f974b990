"""Rotating tasks: the permutation stays, and each task advances by the load."""

from math import ceil, gcd
from typing import Any

import numpy as np
import pytest
from support.notices import codes
from support.samples import permutation_of, small

from comlad.algorithms.coding import Cyclic, possible_subsets
from comlad.errors import ConfigError
from comlad.rounds.permutation import draw_tasks
from comlad.rounds.plan import RoundPlan, ServerState
from comlad_cli.engines.inprocess.simulation import Simulation
from comlad_server.monitoring.advice.before import before_run
from comlad_server.setup.prepared import PreparedRun
from comlad_server.training.round import plan_round


def rotating(*assignments: str, count: int = 5, load: int = 2, **changes: Any) -> PreparedRun:
    coding = {"load": load, "tasks": "rotating"}
    return small(f"devices.count={count}", *assignments, coding=coding, **changes)


def plan_of(prepared: PreparedRun, round: int) -> RoundPlan:
    return plan_round(prepared.method, ServerState(round, np.zeros(6)))


@pytest.mark.parametrize("round", [0, 1, 7, 2**32 - 1])
def test_advances_the_first_redrawn_tasks_by_the_load(round: int) -> None:
    first = plan_of(small(coding={"load": 2, "tasks": "redrawn"}), 0)

    plan = plan_of(rotating(), round)

    assert plan.tasks.tolist() == [(task + 2 * round) % 5 for task in first.tasks.tolist()]
    assert permutation_of(plan).tolist() == permutation_of(first).tolist()


def test_depends_on_the_seed() -> None:
    one, other = (plan_of(rotating(f"seed={seed}", count=12), 3) for seed in (1, 2))

    assert permutation_of(one).tolist() != permutation_of(other).tolist()


@pytest.mark.parametrize(("count", "load"), [(10, 1), (10, 3), (10, 4), (10, 5), (9, 6), (5, 5)])
def test_gives_every_device_all_subsets_equally_often(count: int, load: int) -> None:
    prepared = rotating(count=count, load=load)
    period = count // gcd(count, load)

    rounds = [plan_of(prepared, t).task_subsets(prepared.method.coding) for t in range(period)]

    for subsets in rounds:
        assert np.bincount(subsets.ravel()).tolist() == [load] * count
    for subsets in np.hstack(rounds):  # of one device
        assert set(subsets[: load * ceil(count / load)]) == set(range(count))
        assert np.bincount(subsets).tolist() == [load * period // count] * count


def test_an_omniscient_attacker_draws_the_tasks_of_the_server() -> None:
    method = (prepared := rotating()).method

    tasks, permutation = draw_tasks(method, method.seed, 3)

    assert tasks.tolist() == plan_of(prepared, 3).tasks.tolist()
    assert permutation.tolist() == permutation_of(plan_of(prepared, 3)).tolist()


def test_every_device_needs_all_data() -> None:
    assert possible_subsets(Cyclic(1, "rotating"), [2], 5).tolist() == [0, 1, 2, 3, 4]


def test_a_resumed_run_continues_the_rotation() -> None:
    first = Simulation(prepared := rotating())
    first.record(first.run_round())
    resumed = Simulation(prepared, snapshot=first.snapshot())

    one, other = (each.run_round().state.model for each in (first, resumed))

    assert one.tobytes() == other.tobytes()


def test_is_refused_where_a_device_must_keep_its_subset() -> None:
    with pytest.raises(ConfigError, match="changing tasks"):
        rotating("devices.overlap=true", "local.steps=2", load=1)


@pytest.mark.parametrize(("tasks", "count"), [("rotating", 1), ("redrawn", 0)])
def test_warns_that_the_tasks_cannot_be_hidden(tasks: str, count: int) -> None:
    prepared = small(f"coding.tasks={tasks}", "downlink.permutation=own")

    assert codes(before_run(prepared)).count("setting-unused") == count
