"""The loss alarm: audit a whole round if its step has raised the loss unusually far.

A few updates of honest length can ruin a model, and random audits often miss them. The server
therefore measures the loss after every step, while the devices compute the next round. The alarm
only chooses replies to audit. It never drops an update, so a false alarm costs only audits.

The loss is compared with its lowest value since the last alarm or rollback, so that many small
rises add up. The tolerance follows the noise of the recent rounds: their median change, but at most
their largest rise, because steady progress is not noise. To raise the median, attackers must
disturb half of these rounds, which exposes them to the random audits.

Damage can appear after the round that caused it, for example through the server's momentum. If the
rise is *severe* and the round is correct, the server therefore also recomputes the previous rounds.

The audits of false alarms are paid from a budget, which only severe alarms may overdraw. A noisy
run can exhaust that overdraft too, so the audits of one more round are reserved for a rise that far
exceeds the median of the recent severe false alarms. To raise that median, attackers must cause
more than half of these alarms, each of which audits at least one update. In T rounds with n updates
each, false alarms cause at most 7 n + T / 4 audits, plus one for each unpaid alarm.
"""

import math
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from itertools import islice
from statistics import median_low
from typing import NamedTuple

import numpy as np

from comlad.algorithms.estimators import Vector
from comlad.rounds.plan import RoundPlan, ServerState
from comlad_server.audit.round_audit import RoundAudit
from comlad_server.coordinator import Cohort
from comlad_server.training.hooks import Compute, HookState, RoundHook, Work, Workload

# The tolerance is this multiple of the noise of the loss in a window of this many rounds.
_NOISE_FACTOR = 6
_WINDOW = 10
# It is at least this fraction of the loss. Otherwise, a smooth run would react to harmless drift.
_MIN_TOLERANCE = 0.02
# The budget starts with the audits of this many whole rounds, and grows in every round.
_INITIAL_BUDGET_ROUNDS = 2
_BUDGET_PER_ROUND = 0.25
# An alarm is severe if the loss has risen by this fraction. It reaches back this many rounds.
_SEVERE_RISE = 0.25
_EARLIER_ROUNDS = 3
# The reserve is for a rise that exceeds the median of this many severe false alarms by this factor.
_RECENT_ALARMS = 10
_RESERVE_FACTOR = 4


class SampleLoss(NamedTuple):
    """The training loss on a fixed sample."""

    function: Callable[[Vector], float]  # of a model with the shape (Q,)
    cost: float  # of one call, in subset gradients; 0 if it is unknown


class LossAlarm(RoundHook):
    """Measures the loss after each step. It must precede the `Auditor`, which acts on its alarms.

    Args:
        draw_sample: Builds the loss on the sample that a seed determines.
        seed: The seed for a new run. In a networked run, it must be secret.
        participants: n, the number of devices per round.
        saved: This hook's state from a checkpoint; None for a new run.

    Attributes:
        is_raised: True if the step of the last closed round has exceeded the tolerance.
    """

    name = "alarm"
    works_after_close = True
    workload: Workload

    def __init__(
        self,
        draw_sample: Callable[[int], SampleLoss],
        *,
        seed: int,
        participants: int,
        saved: HookState | None = None,
    ) -> None:
        values = {} if saved is None else saved.values
        self.workload = Workload()
        self.is_raised = False
        self._seed: int = values.get("seed", seed)
        self._sample_loss = draw_sample(self._seed)
        self._budget: float = values.get("budget", _INITIAL_BUDGET_ROUNDS * participants)
        self._changes: deque[float] = deque(values.get("changes", ()), maxlen=_WINDOW)
        self._latest: float = values.get("latest", math.inf)
        self._lowest: float = values.get("lowest", math.inf)
        self._discarded: int | None = values.get("discarded")  # as of the last measured step
        self._false_rises = deque[float](values.get("false_rises", ()), maxlen=_RECENT_ALARMS)
        self._participants = participants
        self._rise = 0.0
        self._is_severe = False

        self._before: ServerState | None = None  # of the open round
        self._measurements: list[Compute] = []  # from `closed` until `work_after_close`

    def opened(self, plan: RoundPlan, state: ServerState, cohort: Cohort) -> RoundPlan:
        self._before = state
        return plan

    def closed(self, state: ServerState, distances: Mapping[int, float]) -> None:
        before = self._before
        assert before is not None
        self._before = None

        if before.discarded != self._discarded:  # the run has just started or rolled back
            self._forget_discarded_steps(before.discarded)
            self._measurements.append(Compute(partial(self._start_from, before.model)))
        self._measurements.append(Compute(partial(self._judge_step, state.model)))

    def work_after_close(self) -> Iterator[Work]:
        while self._measurements:
            yield self._measurements.pop(0)

    def investigation(self, audit: RoundAudit) -> Iterator[Work]:
        """Audit the updates of the alarming step, until one fails or the budget is spent.

        One wrong update suffices, because its rollback discards the whole step.
        """
        if audit.has_found_wrong_update:
            return
        affordable = self._affordable_audits(audit)

        count = 0
        for work in islice(self._checks(audit), max(affordable, 1)):
            yield from work
            if audit.has_found_wrong_update:
                return
            count += 1
        self._budget -= min(count, affordable)
        # Mild alarms would lower the median, so that every severe one could spend the reserve.
        if self._is_severe and math.isfinite(self._rise):
            self._false_rises.append(self._rise)

    def _affordable_audits(self, audit: RoundAudit) -> int:
        available = self._budget
        if self._is_severe:
            available += (1 + _EARLIER_ROUNDS) * self._participants
        usual_rise = median_low(self._false_rises or [0.0])
        if self._is_severe and self._rise > _RESERVE_FACTOR * usual_rise:
            # The reserve does not pay for earlier rounds.
            with_reserve = min(available + self._participants, len(audit.unaudited))
            available = max(available, with_reserve)
        return max(int(available), 0)

    def _checks(self, audit: RoundAudit) -> Iterator[Iterator[Work]]:
        """The work that checks each suspicious update."""
        for device in audit.draw.sequence(audit.unaudited, audit.distances):
            yield audit.extra_audit(device)

        history = audit.confirmation.history
        if self._is_severe and history is not None:
            for device, check in history.recent_checks(_EARLIER_ROUNDS):
                yield audit.earlier_audit(device, check)

    def dismiss(self) -> None:
        """Ignore the last closed round, because a rollback has discarded it or it is a replay."""
        self._measurements = []
        self.is_raised = False

    def record(self) -> Mapping[str, float]:
        return {"loss_alarm": self._rise} if self.is_raised else {}

    def state(self) -> HookState:
        values = {
            "seed": self._seed,
            "budget": self._budget,
            "false_rises": list(self._false_rises),
            "changes": list(self._changes),
            "discarded": self._discarded,
        }
        losses = {"latest": self._latest, "lowest": self._lowest}
        finite_losses = {name: loss for name, loss in losses.items() if math.isfinite(loss)}
        return HookState(values | finite_losses, {})

    def _forget_discarded_steps(self, total_discarded: int) -> None:
        """Keep a caught attack from widening the tolerance for the next attacker."""
        # The round that has ended with the rollback was not measured.
        measured = total_discarded - (self._discarded or 0) - 1
        for _ in range(min(measured, len(self._changes))):
            self._changes.pop()
        self._discarded = total_discarded

    def _start_from(self, model: Vector) -> None:
        self._latest = self._loss(model)
        self._lowest = self._latest

    def _judge_step(self, model: Vector) -> None:
        loss = self._loss(model)
        self._rise = loss - self._lowest
        self.is_raised = self._rise > self._tolerance()
        self._is_severe = self._rise > _SEVERE_RISE * abs(self._lowest)

        change = loss - self._latest
        if math.isfinite(change):
            self._changes.append(change)
        self._latest = loss
        self._lowest = loss if self.is_raised else min(self._lowest, loss)
        self._budget += _BUDGET_PER_ROUND

    def _tolerance(self) -> float:
        noise = 0.0
        if self._changes:
            median_change = median_low(abs(change) for change in self._changes)
            noise = min(median_change, max(self._changes))
        return max(_NOISE_FACTOR * noise, _MIN_TOLERANCE * abs(self._lowest))

    @np.errstate(all="ignore")
    def _loss(self, model: Vector) -> float:
        self.workload.gradients += self._sample_loss.cost
        loss = float(self._sample_loss.function(model))
        return loss if math.isfinite(loss) else math.inf
