"""Advice during a run: an observer that turns events into warnings about devices and settings."""

import logging
from functools import partial

from comlad.errors import Notice, log_notice
from comlad.experiment import Experiment
from comlad.rounds import fixed_attackers
from comlad_server.advice._best_model import selection_warnings
from comlad_server.advice._during._joins import JoinReview, unsaved_joins_warning
from comlad_server.advice._during._membership import membership_warnings
from comlad_server.advice._during._slow_devices import SlowDevices
from comlad_server.advice._during._weights import WeightReview
from comlad_server.advice._final_model import download_cost_warnings
from comlad_server.advice._lasting_problems import lasting_warnings
from comlad_server.advice._left_out import LeftOutDevices
from comlad_server.events import Event, measurements
from comlad_server.events.training import RoundRecorded
from comlad_server.records import joins_by_device
from comlad_server.records.notices import RunNotices
from comlad_server.session import SessionResult

logger = logging.getLogger(__name__)


class RunAdvisor:
    """Observes the events of one run, and reports its warnings to `notices` at once."""

    def __init__(self, experiment: Experiment, notices: RunNotices) -> None:
        self._notices = notices
        # The dashboard keeps showing a warning, but a later evaluation can make these obsolete.
        self._log_only = RunNotices(partial(log_notice, logger))
        self._devices = experiment.devices
        self._joins = JoinReview(experiment)
        self._weights = WeightReview(experiment.aggregator)
        attackers = fixed_attackers(experiment.devices, experiment.seed)
        self._slow = SlowDevices(experiment.devices, attackers)
        self._left_out = LeftOutDevices(experiment.devices, attackers)

    def observe(self, event: Event) -> None:
        notices = self._notices
        match event:
            case RoundRecorded():
                notices.report(self._left_out.new_warnings(event.record))
            case measurements.JoinsChanged(records):
                notices.report_once(self._joins.new_warnings(records))
            case measurements.JoinsSettled(records):
                notices.report_once(self._joins.warnings(records, is_complete=True))
            case measurements.JoinsNotSaved():
                notices.report_first([unsaved_joins_warning(event)])
            case measurements.MembershipChangeApplied(change, settings):
                notices.report(membership_warnings(change, settings))
            case measurements.WeightsChanged():
                notices.report_once(self._weights.new_warnings(event))
            case measurements.SelectionProblemsFound():
                self._log_only.report_first(selection_warnings(event))
            case measurements.DeviceProblemsRecorded(records):
                notices.report_first(lasting_warnings(records, self._devices))
            case measurements.ReplyOverdue():
                self._slow.note_overdue(event)
            case measurements.LateReplyArrived():
                notices.report(self._slow.review_late_reply(event))
            case measurements.DelayMeasured(delay, are_gone):
                notices.report([self._slow.describe_delay(delay, were_lost=are_gone)])
            case measurements.FinalModelOffered():
                notices.report(download_cost_warnings(event))

    def connection_warnings(self, result: SessionResult) -> list[Notice]:
        """The warnings about joins and slow devices, for the summary of a networked run."""
        records = joins_by_device(result.engine.joined)
        warnings = self._joins.warnings(records, is_complete=True)
        warnings += self._slow.warnings(result.totals, now=result.engine.collected_at)
        if result.delay is not None:
            warnings.append(self._slow.summarize_delay(result.delay, result.totals))
        return warnings
