"""Advice during a run: an observer that turns events into warnings about devices and settings."""

import logging
from functools import partial

from comlad.errors import Notice, log_notice
from comlad.experiment.experiment import Experiment
from comlad.rounds.device_settings import Devices
from comlad.rounds.roles import fixed_attackers
from comlad_server.coordinator import outputs
from comlad_server.monitoring.advice.best_model import selection_warnings
from comlad_server.monitoring.advice.during.joins import JoinReview, unsaved_joins_warning
from comlad_server.monitoring.advice.during.weights import WeightReview
from comlad_server.monitoring.advice.lasting_problems import unsaved_state_warnings
from comlad_server.monitoring.advice.left_out import LeftOutDevices
from comlad_server.records.events import measurements
from comlad_server.records.events.base import Event
from comlad_server.records.events.text import format_devices
from comlad_server.records.events.training import RoundRecorded
from comlad_server.records.joins import joins_by_device
from comlad_server.records.notices import RunNotices
from comlad_server.records.summary import MembershipChange
from comlad_server.records.totals import describe_membership_change
from comlad_server.training.progress.result import SessionResult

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
        self._left_out = LeftOutDevices(attackers)

    def observe(self, event: Event) -> None:
        notices = self._notices
        match event:
            case RoundRecorded():
                notices.report(self._left_out.new_warnings(event.record))
            case measurements.JoinsChanged(records):
                notices.report_once(self._joins.new_warnings(records))
            case measurements.JoinsSettled(records):
                notices.report_once(self._joins.warnings(records))
            case measurements.JoinsNotSaved():
                notices.report_first([unsaved_joins_warning(event)])
            case measurements.MembershipChangeApplied(change, settings):
                notices.report([_membership_warning(change, settings)])
            case measurements.WeightsChanged():
                notices.report_once(self._weights.new_warnings(event))
            case measurements.SelectionProblemsFound():
                self._log_only.report_first(selection_warnings(event))
            case measurements.DeviceProblemsRecorded(records):
                notices.report_first(unsaved_state_warnings(records, self._devices))
            case measurements.DelayMeasured(delay):
                notices.report([_delay_warning(delay)])

    def connection_warnings(self, result: SessionResult) -> list[Notice]:
        """The warnings about joins and slow devices, for the summary of a networked run."""
        records = joins_by_device(result.engine.joined)
        warnings = self._joins.warnings(records)
        if result.delay is not None:
            warnings.append(_delay_warning(result.delay))
        return warnings


def _delay_warning(delayed: outputs.DelayMeasured) -> Notice:
    """Name the devices that make the run slow.

    Warns:
        devices-delay-run: Waiting for a few devices has at least doubled the duration of the run.
            Fix: Check these devices and their links. A low `devices.wait_budget` leaves the slowest
            devices out of most rounds.
    """
    text = (
        f"rounds have waited {delayed.seconds:,.0f} s for {format_devices(delayed.devices)}, "
        f"while the other devices needed {delayed.others_s:,.1f} s; check the hosts and their "
        "links, or limit the delay with [devices] wait_budget"
    )
    return Notice("devices-delay-run", text, devices=tuple(delayed.devices))


def _membership_warning(change: MembershipChange, devices: Devices) -> Notice:
    """Describe a change when it takes effect, given the settings after the change.

    Warns:
        membership-changed: The resumed run has added or retired devices.
            Fix: Check that `devices.tolerate` and `devices.quorum` suit the new number of devices.
    """
    text = (
        f"{describe_membership_change(change)}; the run has {devices.member_count} devices, and "
        f"f = {devices.tolerated}; check that devices.tolerate and devices.quorum still suit it"
    )
    return Notice("membership-changed", text)
