"""Raise false loss alarms in some of the audited runs, and check the bound on their audits.

In T rounds with n updates each, false alarms cause at most 7 n + T / 4 recomputations. Beyond
that, each alarm may cause one. Short runs rarely reach this bound, so odd seeds treat no alarm as
severe, which lowers it to 2 n + T / 4.
"""

import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from random import Random
from unittest.mock import patch

from comlad.algorithms.estimators import Vector
from comlad_server.audit import loss_alarm
from comlad_server.audit.loss_alarm import LossAlarm
from comlad_server.audit.round_audit import RoundAudit
from comlad_server.coordinator import Cohort
from comlad_server.training.hooks import Work
from simulator.machine import is_alive
from simulator.trace import Trace

_SHARE_OF_AUDITED_RUNS = 0.25
# In those runs, the measured loss grows by this factor per round, which exceeds any tolerance.
_GROWTH = 100.0


class AlarmOracle:
    """Counts the audits of false alarms, through all server processes of a seed."""

    def __init__(self, seed: int, trace: Trace, violate: Callable[[str], None]) -> None:
        self._trace = trace
        self._violate = violate
        self._has_rising_loss = Random(f"alarms {seed}").random() < _SHARE_OF_AUDITED_RUNS
        self._has_severe_alarms = seed % 2 == 0
        self._round = 0
        self._participants = 0
        self._audit_counts: dict[int, int] = {}  # by round

    def opened(self, cohort: Cohort, participants: int) -> None:
        self._round = cohort.round
        self._participants = max(self._participants, participants)
        # A resumed server repeats the rounds since its checkpoint.
        counts = self._audit_counts
        self._audit_counts = {round: counts[round] for round in counts if round < cohort.round}

    @contextmanager
    def installed(self) -> Iterator[None]:
        """Distort the alarm's loss, and observe its audits, during the block."""
        real_loss = LossAlarm._loss
        real_investigation = LossAlarm.investigation

        def loss(alarm: LossAlarm, model: Vector) -> float:
            factor = _GROWTH**self._round if self._has_rising_loss else 1.0
            return factor * real_loss(alarm, model)

        def investigation(alarm: LossAlarm, audit: RoundAudit) -> Iterator[Work]:
            with (
                patch.object(audit, "extra_audit", wraps=audit.extra_audit) as audits,
                patch.object(audit, "earlier_audit", wraps=audit.earlier_audit) as earlier,
            ):
                yield from real_investigation(alarm, audit)
            if is_alive():
                calls = [*audits.call_args_list, *earlier.call_args_list]
                self._investigated(audit, [call.args[0] for call in calls])

        severe_rise = loss_alarm._SEVERE_RISE if self._has_severe_alarms else math.inf
        with (
            patch.object(loss_alarm, "_SEVERE_RISE", severe_rise),
            patch.object(LossAlarm, "_loss", loss),
            patch.object(LossAlarm, "investigation", investigation),
        ):
            yield

    def _investigated(self, audit: RoundAudit, devices: list[int]) -> None:
        round = audit.plan.round
        self._trace.add("server", f"audits {sorted(devices)} for the loss alarm of round {round}")
        is_false_alarm = {*audit.failed, *audit.first_wrong_round}.isdisjoint(devices)
        if not is_false_alarm or len(devices) <= 1:
            return

        self._audit_counts[round] = len(devices)
        total = sum(self._audit_counts.values())
        whole_rounds = 7 if self._has_severe_alarms else 2
        bound = whole_rounds * self._participants + (round + 1) / 4
        if total > bound:
            self._violate(f"false alarms have caused {total} audits, but the bound is {bound:g}")
