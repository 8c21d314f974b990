"""The device's loop on one Train stream: join or resume, and then reply to each round.

`Stream` talks to the server on the event loop. `Trainer` computes the replies in a thread.
"""

import logging
import time
from collections.abc import Sequence
from dataclasses import replace
from functools import partial

import numpy as np

from comlad.arrays.memory import empty_pool
from comlad.errors import MessageError
from comlad.rounds.device import DeviceGroup, device_messages
from comlad.rounds.plan import Assignment, LastAccepted
from comlad.rounds.stages.failure import FailureReason
from comlad.rounds.stages.scripts import ScriptUpdate
from comlad.rounds.states import DeviceStates
from comlad.system.allocator import return_freed_memory
from comlad.v1 import training_pb2 as pb
from comlad.version import __version__
from comlad.wire.control import encode_join, encode_ready, encode_report, parse_response
from comlad.wire.diagnostics import Diagnostics, encode_diagnostics
from comlad.wire.failures import encode_declined
from comlad.wire.program_claim import ProgramClaim, Role
from comlad_device.client.attempt import Attempt, read_data_digests
from comlad_device.client.joined_run import Admission
from comlad_device.connection.pending_reply import ComputedReply
from comlad_device.connection.reconnect import Connector
from comlad_device.connection.rpc import (
    TrainStream,
    TransferLog,
    fetch_estimator_state,
    report_lost_final_state,
)
from comlad_device.launcher.process import OutdatedScriptError
from comlad_device.storage.state_files import warn_of_lost_state
from comlad_device.training.ahead_thread import TrainedAhead
from comlad_device.training.next_round import next_assignment, slots_ahead, train_ahead
from comlad_device.training.pacing import within_budget

logger = logging.getLogger(__name__)


class Stream:
    """The conversation with the server over one connection.

    It keeps nothing that a later stream needs, because the connection may break at any `await`.
    """

    def __init__(self, call: TrainStream, connector: Connector, attempt: Attempt) -> None:
        self._call = call
        self._connector = connector
        self._attempt = attempt
        self._trainer = Trainer(attempt)
        self._process = attempt.process

    async def train(self) -> int:
        """Reply to rounds until the run is over, and return its number of rounds.

        Raises:
            grpc.aio.AioRpcError: The connection broke, or the server refused the devices.
            MessageError: The server sent an invalid message.
            ChangedAttackError, ChangedScriptError, ModelMismatchError: A new stream is needed.
        """
        process = self._process
        role: Role = "honest" if process.options.attack is None else "byzantine"
        join = encode_join(
            process.devices,
            process.key,
            wants_model=process.final is not None,
            last_run=process.finished_run,
            claim=ProgramClaim(__version__, role, process.options.attack_claim),
        )
        await self._call.write([join])

        response = parse_response(await self._call.read())
        event = response.WhichOneof("event")
        if event == "finished":  # the run ended without these devices
            return self._conclude(response.finished)
        if event != "welcome":
            reason = "the first message is not a Welcome"
            raise MessageError(reason, key="event", code="unexpected")

        welcome = response.welcome
        self._call.token = welcome.token
        admission = self._attempt.admission
        if admission is not None and welcome.HasField("resume"):
            await self._resume(admission, welcome.resume)
        else:
            admission = await self._attempt.join(self._call, self._connector, response)
        return await self._reply_to_rounds(admission)

    async def _resume(self, admission: Admission, offer: pb.Resume) -> None:
        """Continue an interrupted round on a new stream.

        The `Ready` message tells the server how much of the round this process has received. If the
        process had begun its reply, it then sends the rest, from the offset in `offer`.
        """
        has_reply = self._process.pending.plan_id == offer.plan_id
        resume = admission.decoder.incomplete
        if has_reply or admission.assignment is not None:
            resume = pb.Resume(plan_id=offer.plan_id, has_round=True)

        claims = admission.claims._replace(
            model_id=admission.run.model_id,
            resume=resume,
            script_version=self._attempt.script_version,
            data_digests=await read_data_digests(admission.welcome, admission.group),
            buffers_id=None if admission.claims.buffers_id is None else admission.run.buffers.id,
        )
        await self._call.write([encode_ready(claims)])

        self._connector.admitted()
        logger.info("reconnected; continuing the unfinished round")
        if has_reply:
            await self._process.pending.send(self._call, offer.offset)

    async def _reply_to_rounds(self, admission: Admission) -> int:
        decoder = admission.decoder
        download_log = None
        while True:
            if admission.assignment is not None:
                await self._answer(admission, admission.assignment)

            event = decoder.decode(await self._call.read())
            match event:
                case Assignment():  # a Round: the model, and these devices' tasks
                    admission.assignment = event
                    download_log = None
                    self._process.unused.round_started(event.round)
                    await self._process.pending.discard()
                    if self._process.final is not None:
                        self._process.final.training_continues()
                case None:  # a chunk of the next Round, so the last reply is no longer needed
                    await self._process.pending.discard()
                    done, total = decoder.progress
                    if download_log is None:
                        download_log = TransferLog("downloading the model", total, done)
                    download_log.advance(done - download_log.done)
                case pb.Checkpoints(rounds=rounds):
                    self._process.states.keep_checkpoints(tuple(rounds))
                case pb.Unused():
                    self._process.unused.unused(event)
                case pb.Rejection():
                    self._process.unused.rejected(event)
                case pb.FinalModel() if self._process.final is not None:
                    local = admission.group.method.local
                    await self._restore_final_state(admission.group, event)
                    empty_pool()  # both calls make room for the download
                    return_freed_memory()
                    await self._process.final.receive(self._call, event, admission.welcome, local)
                case pb.Finished():
                    await self._call.finish()
                    return self._conclude(event)
            del event  # the next model can reuse this one's memory

    async def _answer(self, admission: Admission, assignment: Assignment) -> None:
        """Compute and send the reply to one round."""
        if not await self._process.ahead.wait(self._call):
            return
        group = admission.group.select_slots(assignment.slots)
        states = await self._states_before(group, assignment)
        ahead = await self._process.ahead.take()
        if states is None:
            # `ComputedReply()` is an empty reply, which asks the server for the next round.
            self._process.pending.start(assignment, compute=ComputedReply)
        else:
            if ahead is not None and not ahead.fits(assignment, states):
                logger.info("discarding the training ahead for round %d", ahead.assignment.round)
                ahead = None
            compute = partial(self._trainer.reply, group, assignment, states, ahead)
            reply = self._process.pending.start(assignment, compute)
            if group.method.start.overlaps:
                without_model = replace(assignment, model=np.empty(0))  # lets the model be freed
                rounds = admission.welcome.rounds
                train = partial(self._trainer.train_ahead, group, without_model, rounds)
                self._process.ahead.follow(reply, train)
        admission.assignment = None
        await self._process.pending.send(self._call)

    async def _states_before(
        self, group: DeviceGroup, assignment: Assignment
    ) -> DeviceStates | None:
        """Return the devices' states before a round, fetching lost states from the server.

        The result is None if the round closes before a lost state has been downloaded.
        """
        history = self._process.states.history
        states, lost = history.states_before(assignment, group.devices, group.method.state)
        lost = tuple(slot for slot in lost if group.method.lacks_state(group.devices[slot], {}))
        if not lost:
            return states

        for slot in lost:
            assert assignment.last_accepted is not None  # only stateful devices can lose a state
            device = group.devices[slot]
            logger.info("device %d: fetching its lost estimator state from the server", device)
            state = await fetch_estimator_state(self._call, group, assignment, slot)
            if state is None:
                return None
            accepted = assignment.last_accepted[slot]
            history.recover(device, accepted, state)
            if self._attempt.script is not None:
                _warn_of_lost_script_state(device, accepted.next_round - 1)

        states, _ = history.states_before(assignment, group.devices, group.method.state)
        return states

    async def _restore_final_state(self, group: DeviceGroup, offer: pb.FinalModel) -> None:
        """Return a script to the state that belongs to the final model, or report its loss."""
        if self._attempt.script is None:
            return
        await self._process.pending.discard()
        await self._process.ahead.wait(self._call)  # the run may have stopped early
        await self._process.ahead.take()

        script = self._attempt.script  # the discarded computation may have replaced it
        device = group.devices[0]
        replies = map(LastAccepted, offer.last_accepted, offer.state_checksums, strict=False)
        accepted = next(replies, None)
        state = self._process.states.history.final_state(device, accepted, group.method.state)
        script.continue_from(state)

        next_round = offer.rounds if accepted is None else accepted.next_round
        if next_round and script.lacks_state(state):
            _warn_of_lost_script_state(device, next_round - 1)
            await report_lost_final_state(self._call, device)

    def _conclude(self, finished: pb.Finished) -> int:
        """Handle the end of the run, and return its number of rounds."""
        if self._process.final is not None:
            self._process.final.conclude(finished)
        return finished.rounds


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
    ) -> ComputedReply:
        """Compute a reply, and add the status messages that are due."""
        started = time.monotonic()
        computed = self._compute(group, assignment, before, ahead)
        seconds = time.monotonic() - started
        if ahead is not None:
            seconds += ahead.seconds

        status = [
            self._process.utilization.reply_computed(seconds),
            encode_diagnostics(Diagnostics(self._process.states.is_unsaved)),
        ]
        return computed._replace(status=[message for message in status if message])

    def train_ahead(
        self, group: DeviceGroup, assignment: Assignment, rounds: int, reply: ComputedReply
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
    ) -> ComputedReply:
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
        if not isinstance(local, ScriptUpdate):
            return ComputedReply(payloads)

        (device,) = group.devices  # a process with a script has only one
        metrics = local.scripts[device].result().metrics
        report = encode_report(assignment.round, [metrics]) if metrics else b""
        declined = _declined(local, group.devices)
        return ComputedReply(payloads, report, declined=declined)


def _warn_of_lost_script_state(device: int, round: int) -> None:
    warn_of_lost_state(
        f"device {device} has lost its state after round {round}, so its script continues from a "
        "fresh state",
        devices=(device,),
    )


def _declined(local: ScriptUpdate, devices: Sequence[int]) -> bytes:
    """The Declined message of a script that has skipped its round; otherwise empty.

    A script that has ended does not decline, so that a round that needs it waits for its restart.
    """
    for failure in local.script_failures(devices).values():
        if failure.reason in (FailureReason.SKIPPED, FailureReason.NON_FINITE):
            return encode_declined(failure)
    return b""
