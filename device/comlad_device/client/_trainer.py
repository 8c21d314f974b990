"""Compute the replies of a process's devices. Everything here may run in a thread."""

import time
from collections.abc import Sequence
from dataclasses import replace

from comlad.rounds import Assignment, DeviceGroup, DeviceStates, device_messages
from comlad.rounds.stages import FailureReason, ScriptUpdate
from comlad.wire import Diagnostics, encode_declined, encode_diagnostics, encode_report
from comlad_device.client._attempt import Attempt
from comlad_device.connection.pending_reply import Computed
from comlad_device.launcher.process import OutdatedScriptError
from comlad_device.training.ahead_thread import TrainedAhead
from comlad_device.training.next_round import next_assignment, slots_ahead, train_ahead
from comlad_device.training.pacing import within_budget


class Trainer:
    """Trains the devices of one attempt, at the pace that the options and the run allow."""

    def __init__(self, attempt: Attempt) -> None:
        self._attempt = attempt
        self._process = attempt.process
        self._slowdown = attempt.process.options.slowdown

    def reply(
        self,
        group: DeviceGroup,
        assignment: Assignment,
        before: DeviceStates,
        ahead: TrainedAhead | None,
    ) -> Computed:
        """Compute a reply, and add the report on the time spent computing if one is due."""
        started = time.monotonic()
        computed = self._compute(group, assignment, before, ahead)
        seconds = time.monotonic() - started
        if ahead is not None:
            seconds += ahead.seconds

        return computed._replace(utilization=self._process.utilization.reply_computed(seconds))

    def train_ahead(
        self, group: DeviceGroup, assignment: Assignment, rounds: int, reply: Computed
    ) -> TrainedAhead | None:
        """Train the round after a reply if all devices of the process may."""
        slots = slots_ahead(group.method, assignment, reply.payloads, rounds)
        if len(slots) < len(self._process.devices):
            return None

        local = group.method.local
        states = self._process.states.history.latest
        started = time.monotonic()
        steps = local.settings.steps_in_budget(self._slowdown.step_seconds)
        with self._slowdown.computing(steps):
            predicted = within_budget(next_assignment(assignment, slots), local, steps)
            result = train_ahead(group, predicted, states)
            if self._attempt.script is not None:
                self._attempt.script.result()
        own_states = {device: states[device] for device in group.devices}
        return TrainedAhead(predicted, own_states, result, seconds=time.monotonic() - started)

    def _compute(
        self,
        group: DeviceGroup,
        assignment: Assignment,
        before: DeviceStates,
        ahead: TrainedAhead | None = None,
    ) -> Computed:
        """Compute the devices' payloads and metrics, and save their states."""
        local = group.method.local
        if ahead is None:
            steps = local.settings.steps_in_budget(self._slowdown.step_seconds)
            limited = within_budget(assignment, local, steps)
            trained = None
        else:
            steps = 0
            limited = replace(assignment, steps=ahead.assignment.steps)
            trained = ahead.result

        with self._slowdown.computing(steps):
            try:
                payloads, after = device_messages(group, limited, before, trained)
            except OutdatedScriptError as error:
                self._attempt.replace_script(error)
                payloads, after = device_messages(group, limited, before)

        self._process.states.add(assignment, group, before, after, payloads)
        diagnostics = encode_diagnostics(Diagnostics(self._process.states.is_unsaved))
        if not isinstance(local, ScriptUpdate):
            return Computed(payloads, diagnostics=diagnostics)

        (device,) = group.devices  # a process with a script has only one
        metrics = local.scripts[device].result().metrics
        report = encode_report(assignment.round, [metrics]) if metrics else b""
        declined = _declined(local, group.devices)
        return Computed(payloads, report, declined=declined, diagnostics=diagnostics)


def _declined(local: ScriptUpdate, devices: Sequence[int]) -> bytes:
    """The Declined message of a script that has skipped its round; otherwise empty.

    A script that has ended does not decline, so that a round that needs it waits for its restart.
    """
    for failure in local.script_failures(devices).values():
        if failure.reason in (FailureReason.SKIPPED, FailureReason.NON_FINITE):
            return encode_declined(failure)
    return b""
