"""The loss alarm on given losses: when it is raised, and how many audits it may cause."""

import json
import math
from collections.abc import Iterable, Iterator
from dataclasses import replace
from types import SimpleNamespace
from typing import Any, cast

import numpy as np
import pytest
from support.audit_samples import perform
from support.samples import fresh_rng

from comlad.rounds.plan import ServerState
from comlad_server.audit.draw import Draw
from comlad_server.audit.loss_alarm import LossAlarm, SampleLoss
from comlad_server.training.hooks import HookState, Work

UNUSED: Any = None
LOSS = SampleLoss(lambda model: model[0], cost=0.5)
# The loss has risen once, so its changes count as noise. The tolerance ends at 6 × 0.01.
FALLING = [1.98, *(1.99 - 0.01 * round for round in range(10))]


class StandInAudit:
    """A round's audit, in which the check at the position `wrong` finds a wrong update."""

    draw = Draw(per_round=0, closing=0, rounds_left=0, rng=fresh_rng())

    def __init__(self, updates: int, wrong: int | None) -> None:
        self.unaudited = set(range(updates))
        self.distances: dict[int, float] = {}
        history = SimpleNamespace(recent_checks=lambda rounds: [(0, None)] * rounds * updates)
        self.confirmation = SimpleNamespace(history=history)
        self.count = 0
        self._wrong = wrong

    @property
    def has_found_wrong_update(self) -> bool:
        return self._wrong is not None and self.count >= self._wrong

    def extra_audit(self, *_: object) -> Iterator[Work]:
        self.count += 1
        yield from ()

    earlier_audit = extra_audit


class Run:
    """An alarm in a run with n updates per round, whose model is its own loss."""

    def __init__(self, loss: float = 1.0, n: int = 10, *, restarts: bool = False) -> None:
        self.alarm = LossAlarm(lambda _: LOSS, seed=0, participants=n)
        self.state = ServerState(0, np.array([loss]))
        self._n = n
        self._restarts = restarts

    def step(self, loss: float, wrong: int | None = None) -> int:
        """Make a step to this loss, and return the number of audits that it causes."""
        if self._restarts:
            values = json.loads(json.dumps(self.alarm.state().values, allow_nan=False))
            saved = HookState(values, {})
            self.alarm = LossAlarm(lambda _: LOSS, seed=0, participants=self._n, saved=saved)

        self._close(loss)
        perform(self.alarm.work_after_close())

        audit = StandInAudit(self._n, wrong)
        if self.alarm.is_raised:
            list(self.alarm.investigation(cast("Any", audit)))
        return audit.count

    def spikes(self, losses: Iterable[float]) -> list[int]:
        """The audits of each of these steps. A quiet stretch at the loss 1 follows each one."""
        counts = []
        for loss in losses:
            counts.append(self.step(loss))
            for _ in range(5):
                assert self.step(1.0) == 0
        return counts

    def roll_back(self, steps: int, loss: float) -> None:
        """Close a round whose own step is discarded, together with this many earlier steps."""
        self._close(math.nan)
        self.alarm.dismiss()
        assert [*self.alarm.work_after_close()] == []
        assert not self.alarm.is_raised
        discarded = self.state.discarded + steps + 1
        self.state = replace(self.state, model=np.array([loss]), discarded=discarded)

    def _close(self, loss: float) -> None:
        before = self.state
        self.state = ServerState(before.round + 1, np.array([loss]), discarded=before.discarded)
        self.alarm.opened(UNUSED, before, UNUSED)
        self.alarm.closed(self.state, {})


@pytest.mark.parametrize(
    ("losses", "rounds"),
    [
        pytest.param([*FALLING, 1.95], [], id="within the tolerance"),
        pytest.param([*FALLING, 1.97], [10], id="beyond the tolerance"),
        pytest.param([*FALLING, 1.925, 1.95, 1.975], [12], id="small rises add up"),
        pytest.param([*FALLING, 3, 3, 3.1], [10, 12], id="one outlier widens nothing"),
        pytest.param([*FALLING, math.nan, math.nan], [10], id="not finite"),
        pytest.param([2, -math.inf, 2, 2.1], [0, 2], id="an overflow is not noise"),
        pytest.param([100, 102], [], id="exactly 2%"),
        pytest.param([0.1, 0.1025], [0], id="the first round"),
        pytest.param([4, 3, 2.5, 2.2, 2.3], [3], id="fast progress is not noise"),
        pytest.param([2, 1.7, 2, 1.6, 2.1, 1.7, 2], [1], id="only the first rise of a noisy run"),
        pytest.param([2, 3, *[2] * 11, 2.1], [0, 12], id="old noise is forgotten"),
        pytest.param([-2, -2, -1.99, -1.9], [2], id="negative losses"),
    ],
)
def test_derives_the_threshold_from_the_run(losses: list[float], rounds: list[int]) -> None:
    for unit, restarts in [(1, False), (2.0**-30, True), (2.0**30, True)]:
        run = Run(unit * losses[0], restarts=restarts)

        counts = [run.step(unit * loss) for loss in losses[1:]]

        assert np.flatnonzero(counts).tolist() == rounds


def test_records_the_rise_of_an_alarm_and_the_cost_of_each_loss() -> None:
    run = Run(4)
    assert run.alarm.record() == {}
    run.step(3)
    assert run.alarm.record() == {}

    run.step(3.5)

    assert run.alarm.record() == {"loss_alarm": 0.5}
    assert run.alarm.workload.gradients == 3 * LOSS.cost


@pytest.mark.parametrize("restarts", [False, True])
def test_a_rollback_forgets_exactly_the_discarded_steps(restarts: bool) -> None:
    run = Run(100, restarts=restarts)
    run.step(150)
    run.roll_back(steps=1, loss=100)
    assert run.step(105)

    run.step(500)
    run.step(900)
    run.roll_back(steps=2, loss=105)

    # Only the change of 5 is left, so the tolerance is 30.
    assert not run.step(125)
    assert run.step(140)
    run.roll_back(steps=20, loss=100)
    assert run.step(103)


@pytest.mark.parametrize(
    ("before", "after", "count"), [(4, 5, 10), (4, 5.01, 40), (-4, -3, 10), (-4, -2.99, 40)]
)
def test_a_rise_of_more_than_a_quarter_reaches_back_three_rounds(
    before: float, after: float, count: int
) -> None:
    assert Run(before).step(after) == count


def test_a_true_alarm_stops_at_the_first_wrong_update_and_costs_no_budget() -> None:
    run = Run()

    counts = [run.step(10.0**round, wrong=round) for round in range(12)]

    assert counts == list(range(12))
    assert run.step(1e20, wrong=0) == 0  # a random audit has found the update
    assert run.step(1e30) == 40


def test_mild_alarms_cannot_use_up_the_audits_of_a_severe_one() -> None:
    """The budget starts at 2 n, and earns 1.5 audits between two of these alarms."""
    assert Run().spikes([1.03, 1.03, 1.03, 1.2, 2]) == [10, 10, 3, 1, 40]


def test_an_alarm_gets_one_audit_for_free_once_the_budget_is_spent() -> None:
    run = Run()

    counts = [run.step(100.0**round) for round in range(1, 13)]

    # The reserve pays for the third alarm, and later for one audit in every fourth round.
    assert counts == [40, 20, 10, *[1] * 9]
    for _ in range(30):
        run.step(1.0)
    assert run.step(1e40) == 7


@pytest.mark.parametrize("n", [1, 3, 10])
def test_false_alarms_stay_within_their_bound_whatever_the_losses_and_restarts(n: int) -> None:
    rng = fresh_rng(n)
    run = Run(n=n)
    restarted = Run(n=n, restarts=True)
    paid = 0

    for round in range(1, 200):
        loss = rng.choice([1, 1.1, 10 ** rng.uniform(0, 9), math.nan], p=[0.7, 0.1, 0.15, 0.05])
        count = run.step(loss)
        assert restarted.step(loss) == count
        paid += count if count > 1 else 0
        assert paid <= 7 * n + round / 4


@pytest.mark.parametrize(("loss", "count"), [(2, 2), (5, 2), (5.01, 100), (math.inf, 100)])
def test_reserves_one_round_for_four_times_the_usual_rise(loss: float, count: int) -> None:
    assert Run(n=100).spikes([2, 2, loss]) == [400, 201, count]


def test_an_overflow_leaves_the_reserve_open_to_any_severe_rise() -> None:
    """It has no size that could become the usual rise."""
    assert Run(n=100).spikes([math.inf, math.inf, 2]) == [400, 201, 100]


def test_mild_alarms_do_not_open_the_reserve_to_the_usual_severe_ones() -> None:
    run = Run()
    run.spikes([1.05, 1.05, 1.3] * 8)

    assert run.step(1000) == 10


def test_the_reserve_is_not_for_mild_alarms() -> None:
    assert Run(n=100).spikes([1.03, 1.03, 1.2]) == [100, 100, 3]


@pytest.mark.parametrize("restarts", [False, True])
def test_a_huge_false_alarm_does_not_disable_the_reserve(restarts: bool) -> None:
    """The first two alarms empty the overdraft, so the third gets only its recent earnings."""
    counts = Run(n=100, restarts=restarts).spikes([1e9, 2, 2, 10])

    assert counts == [400, 201, 2, 100]


@pytest.mark.parametrize(("later_alarms", "is_reserved"), [(4, False), (5, True)])
def test_the_reserve_forgets_the_noise_of_an_early_phase(
    later_alarms: int, is_reserved: bool
) -> None:
    """The median of ten alarms is low once five of them are."""
    counts = Run(n=100).spikes([50] * 12 + [2] * later_alarms + [10])

    assert (counts[-1] == 100) == is_reserved
