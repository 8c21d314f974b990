"""The loss alarm on given losses: when it is raised, and how many audits it may cause."""

import json
from collections.abc import Iterable, Iterator
from types import SimpleNamespace
from typing import Any, cast

import numpy as np
import pytest
from support.samples import fresh_rng

from comlad.rounds import ServerState
from comlad_server.audit import LossAlarm, SampleLoss
from comlad_server.audit._draw import Draw
from comlad_server.hooks import Compute, HookState, Work

UNUSED: Any = None
LOSS = SampleLoss(lambda model: model[0], cost=0)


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
        for item in self.alarm.work_after_close():
            assert isinstance(item, Compute)
            item.function()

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

    def _close(self, loss: float) -> None:
        before = self.state
        self.state = ServerState(before.round + 1, np.array([loss]), discarded=before.discarded)
        self.alarm.opened(UNUSED, before, UNUSED)
        self.alarm.closed(self.state, {})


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
