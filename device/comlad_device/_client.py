"""The client of a device process: joins a run, replies to its rounds, and reconnects."""

import asyncio
import logging
import os
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Literal, NamedTuple

import grpc
import grpc.aio
import numpy as np
from threadpoolctl import threadpool_limits

from comlad.algorithms.attacks import Attack
from comlad.config import format_ids
from comlad.errors import ConfigError, MessageError, Notice, Status, log_notice
from comlad.experiment import HeldOutEvaluator
from comlad.problems.datasets import columns_without_scales
from comlad.rounds import (
    Arithmetic,
    Assignment,
    AttackOptions,
    DeviceGroup,
    DeviceStates,
    LastAccepted,
    Secrets,
    StateRequest,
    device_messages,
)
from comlad.rounds.privacy import NoisyGradients
from comlad.rounds.stages import Failure, FailureReason, LocalUpdate, ScriptUpdate
from comlad.system.allocator import return_freed_memory
from comlad.v1 import training_pb2 as pb
from comlad.wire import (
    PROCESS_KEY_BYTES,
    DatasetDigest,
    ReadyClaims,
    Welcome,
    decode_welcome,
    encode_declined,
    encode_failure_report,
    encode_join,
    encode_ready,
    encode_report,
    parse_response,
    state_chunks,
    with_scaled_problem,
)
from comlad_device.connection.downloads import Datasets, FinalModelRequest
from comlad_device.connection.pending_reply import Computed, PendingReply
from comlad_device.connection.reconnect import (
    Connector,
    NoServerError,
    ServerRefusedError,
    is_transient,
)
from comlad_device.connection.round_decoder import ModelCopy, ModelMismatchError, RoundDecoder
from comlad_device.connection.rpc import (
    TrainStream,
    TransferLog,
    fetch_estimator_state,
    report_lost_final_state,
)
from comlad_device.launcher.process import OutdatedScriptError, ScriptProcess
from comlad_device.privacy.ledger import Ledger
from comlad_device.privacy.protection import check_privacy, protected_group
from comlad_device.script import RunFacts
from comlad_device.storage.kept_states import KeptStates
from comlad_device.training.ahead import TrainedAhead, TrainingAhead
from comlad_device.training.own_data import OwnData
from comlad_device.training.pacing import Slowdown, within_budget
from comlad_device.training.train_ahead import next_assignment, slots_ahead, train_ahead
from comlad_device.training.unused import UnusedLog
from comlad_device.training.utilization import UtilizationMeter

logger = logging.getLogger(__name__)

# A process that already has the final model tries for this long to reach the server again, to
# confirm that it has received the model.
_CONFIRM_TIMEOUT_S = 30.0


class _Joined(NamedTuple):
    """The result of joining a run. It is reused when a new stream resumes a round."""

    decoder: RoundDecoder
    group: DeviceGroup
    claims: ReadyClaims
    welcome: Welcome


class _ChangedScriptError(Exception):
    """A fresh script has a different version or state, so the device must join again."""


class _UnknownStateError(Exception):
    """The server does not recognize a device's state, which must therefore be fetched again."""


@dataclass
class Client:
    """Computes and sends the replies of the devices in one process until the run ends.

    Attributes:
        server: The server's address, as HOST:PORT.
        devices: The IDs of this process's devices; empty for all IDs in its certificate.
        attack: The devices' attack; None if they are honest.
        secrets: Tells an omniscient attacker about the other devices, and who is Byzantine in each
            round. Without it, all devices of this process always attack.
        attack_options: The settings that all attacks share, such as their schedule.
        keys: The directory with the TLS keys; None disables TLS.
        connect_timeout_s: How long the server may be unreachable; None keeps trying forever.
        connector: Creates the `Connector` from `server`, `keys` and `connect_timeout_s`.
        code: The directories with the files that the experiment refers to (--code).
        data: The devices' local data (--data).
        reports: Hold out part of `data`, and report metrics on it (--report).
        state: Where the devices' states are saved; see `open_state_files`.
        defers_saving: This process restarts only together with its server; see `KeptStates`.
        ledger: Records the spent privacy budget. With a ledger, only protected runs are joined.
        simulates_privacy: Allow local data in a run whose noise is derived from the seed.
        datasets: Downloads and caches the dataset.
        slowdown: Emulates slower hardware.
        final: The request for the final model; None if this process does not need the model.
        script: The training script that computes the updates and receives the final model.
        start_script: Ends `script`, if any, and returns a fresh one. It is called when a run needs
            a script, and when the script is outdated. None if this process cannot start scripts.
        keeps_running: `run` will be called again, and may then join an extension of the same run.
    """

    server: str
    devices: tuple[int, ...] = ()
    attack: Attack | None = None
    secrets: Secrets | None = None
    attack_options: AttackOptions | None = None
    keys: Path | None = None
    connect_timeout_s: float | None = None
    connector: Callable[[str, Path | None, float | None], Connector] = Connector
    code: tuple[Path, ...] = ()
    data: str | None = None
    reports: bool = False
    state: Path | Literal["auto"] | None = None
    defers_saving: bool = False
    ledger: Ledger | None = None
    simulates_privacy: bool = False
    datasets: Datasets = field(default_factory=Datasets)
    slowdown: Slowdown = field(default_factory=Slowdown)
    final: FinalModelRequest | None = None
    script: ScriptProcess | None = None
    start_script: Callable[[], ScriptProcess] | None = None
    keeps_running: bool = False

    has_joined: bool = False  # true once a server has admitted the devices, until `reset`
    _last_run: pb.FinishedRun | None = None  # the last run that these devices saw to its end

    # The remaining fields survive a reconnection to the same run.
    _last_welcome: Welcome | None = None  # only its `training_settings`
    _process_key: bytes = field(default_factory=partial(os.urandom, PROCESS_KEY_BYTES))
    _joined: _Joined | None = None
    _assignment: Assignment | None = None  # a round whose computation has not begun
    _pending: PendingReply = field(default_factory=PendingReply)
    _ahead: TrainingAhead = field(default_factory=TrainingAhead)
    _utilization: UtilizationMeter = field(default_factory=UtilizationMeter)
    _unused: UnusedLog = field(default_factory=UnusedLog)
    _own_data: OwnData | None = None
    _arithmetic: Arithmetic | None = None  # cached, because it costs a gradient
    _model: ModelCopy | None = None  # only with a compressed downlink
    # With a ledger, the group is kept. It caches its last reply, so resending costs no privacy.
    _protected_group: DeviceGroup | None = None
    _states: KeptStates = field(init=False)

    def __post_init__(self) -> None:
        self._states = KeptStates(self.state, may_defer=self.defers_saving)

    async def run(self) -> int:
        """Train until the run is over, reconnecting as needed, and return its number of rounds.

        Raises:
            NoServerError: The server was unreachable for `connect_timeout_s`.
            ServerRefusedError: The server refused the devices, or sent an invalid message.
            ConfigError: The keys, the state files or the ledger are unusable, or the run conflicts
                with this client's options.
        """
        if self._has_script and self.final is None:
            self.final = FinalModelRequest()

        with ExitStack() as stack:
            stack.callback(self._states.close)
            stack.callback(self._unused.flush)
            if self.ledger is not None:
                stack.callback(self.ledger.settle)
            try:
                rounds = await self._train_until_over()
                await self._ahead.take()  # the run may have stopped early
            except NoServerError:
                if self.final is None or self.final.rounds is None:
                    raise
                notice = Notice(
                    "final-model-unconfirmed", "received the final model, but could not confirm it"
                )
                log_notice(logger, notice)
                rounds = self.final.rounds
            finally:
                await self._pending.discard()  # its computation uses the ledger and the files
                self._ahead.cancel()

            if not self.has_joined:
                return rounds
            assert self.run_id is not None
            self._last_run = pb.FinishedRun(run_id=self.run_id, rounds=rounds)
            if self.ledger is not None:
                self.ledger.finish()
            self._states.release(may_continue=self.script is not None or self.keeps_running)
        return rounds

    @property
    def run_id(self) -> str | None:
        """The id of the run that the devices joined last, if any."""
        return None if self._last_welcome is None else self._last_welcome.run_id

    @property
    def _has_script(self) -> bool:
        return self.script is not None or self.start_script is not None

    @property
    def _script_version(self) -> str:
        return "" if self.script is None else self.script.version

    @property
    def _script_signature(self) -> str:
        return "" if self.script is None else self.script.snapshots.signature

    async def deliver_last_reply(self) -> None:
        """Let the server receive the reply that the script sent just before it left the run."""
        script = self.script
        if script is not None and (script.has_answered or self._ahead.is_expected):
            await self._ahead.wait_until_taken(is_wanted=lambda: script.has_answered)
            await self._pending.flush()

    def reset(self) -> None:
        """Prepare another call of `run`, which starts a fresh script and reads the data again."""
        self.script = None
        self.has_joined = False
        self._joined = None
        self._assignment = None
        self._forget_derived_values()
        if self.final is not None:
            self.final.reset()

    def prepare_exit(self) -> None:
        """Save the devices' states before an immediate exit. This may run in any thread."""
        self._states.save_and_freeze()

    def report_failure(self, failure: Failure) -> None:
        """Tell the server why the script has ended. This blocks, and may run in any thread."""
        request = encode_failure_report(self.devices, self._process_key, failure)
        connector = self.connector(self.server, self.keys, self.connect_timeout_s)
        try:
            connector.call_once("ReportFailure", request)
        except (ConfigError, NoServerError) as error:
            notice = Notice(
                "failure-not-reported",
                f"could not tell the server that the script has failed: {error}",
            )
            log_notice(logger, notice)

    async def _train_until_over(self) -> int:
        connector = self.connector(self.server, self.keys, self.connect_timeout_s)
        connector.is_downloading = self._is_downloading
        while True:
            async with connector.connected() as channel:
                try:
                    return await self._train(channel, connector)
                except grpc.aio.AioRpcError as error:
                    self._handle_rpc_error(error, connector)
                except (_ChangedScriptError, _UnknownStateError, ModelMismatchError) as error:
                    connector.failed(str(error), kind=type(error))
                except MessageError as error:
                    raise ServerRefusedError(f"invalid message: {error}") from error

    def _is_downloading(self) -> bool:
        """Return True if only a part of a round, a dataset or the final model has arrived."""
        if self._joined is not None and self._joined.decoder.incomplete is not None:
            return True
        if self.final is not None and self.final.is_downloading:
            return True
        return self.datasets.is_downloading

    def _handle_rpc_error(self, error: grpc.aio.AioRpcError, connector: Connector) -> None:
        """Prepare the next attempt, or raise ServerRefusedError if retrying cannot help."""
        # The server may still hold this process's own stream from before an outage. A refusal
        # because the devices are taken is therefore worth retrying.
        is_occupied = error.code() == grpc.StatusCode.ALREADY_EXISTS
        if not is_transient(error) and not is_occupied:
            raise ServerRefusedError(f"{error.code().name}: {error.details()}") from error

        if self.final is not None and self.final.rounds is not None:
            connector.limit_wait(_CONFIRM_TIMEOUT_S)

        reason = str(error.details())
        if is_occupied:
            reason += " (stop the other process, or wait if its host is down)"
        connector.failed(reason, kind=error.code())

    async def _train(self, channel: grpc.aio.Channel, connector: Connector) -> int:
        async with TrainStream(channel) as stream:
            join = encode_join(
                self.devices,
                self._process_key,
                wants_model=self.final is not None,
                last_run=self._last_run,
            )
            await stream.write([join])

            response = parse_response(await stream.read())
            event = response.WhichOneof("event")
            if event == "finished":  # the run ended without these devices
                return self._conclude(response.finished)
            if event != "welcome":
                reason = "the first message is not a Welcome"
                raise MessageError(reason, key="event", code="unexpected")

            stream.token = response.welcome.token
            joined = self._joined
            if joined is not None and response.welcome.HasField("resume"):
                await self._resume(stream, connector, joined, response.welcome.resume)
            else:
                joined = await self._join(stream, connector, response.welcome)
                self._joined = joined
            return await self._reply_to_rounds(stream, joined)

    async def _reply_to_rounds(self, stream: TrainStream, joined: _Joined) -> int:
        decoder = joined.decoder
        download_log = None
        while True:
            if self._assignment is not None:
                await self._answer(stream, joined, self._assignment)

            event = decoder.decode(await stream.read())
            match event:
                case Assignment():  # a Round: the model, and these devices' tasks
                    self._assignment = event
                    download_log = None
                    self._unused.round_started(event.round)
                    await self._pending.discard()
                    if self.final is not None:
                        self.final.training_continues()
                case None:  # a chunk of the next Round, so the last reply is no longer needed
                    await self._pending.discard()
                    done, total = decoder.progress
                    if download_log is None:
                        download_log = TransferLog("downloading the model", total, done)
                    download_log.advance(done - download_log.done)
                case pb.Checkpoints(rounds=rounds):
                    self._states.keep_checkpoints(tuple(rounds))
                case pb.StateRequest():
                    await self._upload_state(stream, event)
                case pb.Unused():
                    self._unused.unused(event)
                case pb.Rejection():
                    self._handle_rejection(event)
                case pb.FinalModel() if self.final is not None:
                    local = joined.group.method.local
                    await self._restore_final_state(stream, joined.group, event)
                    return_freed_memory()  # makes room for the download
                    await self.final.receive(stream, event, joined.welcome, local)
                case pb.Finished():
                    await stream.finish()
                    return self._conclude(event)
            del event  # the next model can reuse this one's memory

    def _conclude(self, finished: pb.Finished) -> int:
        """Handle the end of the run, and return its number of rounds."""
        if self.final is not None:
            self.final.conclude(finished)
        return finished.rounds

    def _handle_rejection(self, rejection: pb.Rejection) -> None:
        self._unused.rejected(rejection)
        if rejection.status == Status.ABORTED:  # the server does not recognize the state
            self._states.forget()
            raise _UnknownStateError(rejection.reason)

    async def _answer(self, stream: TrainStream, joined: _Joined, assignment: Assignment) -> None:
        """Compute and send the reply to one round."""
        if not await self._ahead.wait(stream):
            return
        group = joined.group.select_slots(assignment.slots)
        states = await self._states_before(stream, group, assignment)
        ahead = await self._ahead.take()
        if states is None:
            # `Computed()` is an empty reply, which asks the server for the next round.
            self._pending.start(assignment, compute=Computed)
        else:
            if ahead is not None and not ahead.fits(assignment, states):
                logger.info("discarding the training ahead for round %d", ahead.assignment.round)
                ahead = None
            overlaps = group.method.start.overlaps
            compute = partial(self._timed_compute, group, assignment, states, ahead)
            may_block = overlaps or group.method.local.evaluator is not None
            reply = self._pending.start(assignment, compute, may_block=may_block)
            if overlaps:
                without_model = replace(assignment, model=np.empty(0))  # lets the model be freed
                train = partial(self._train_ahead, group, without_model, joined.welcome.rounds)
                self._ahead.follow(reply, train)
        self._assignment = None
        await self._pending.send(stream)

    async def _restore_final_state(
        self, stream: TrainStream, group: DeviceGroup, offer: pb.FinalModel
    ) -> None:
        """Return a script to the state that belongs to the final model, or report its loss."""
        if self.script is None:
            return
        await self._pending.discard()
        await self._ahead.wait(stream)  # the run may have stopped early
        await self._ahead.take()
        device = group.devices[0]
        replies = map(LastAccepted, offer.last_accepted, offer.state_checksums)
        accepted = next(replies, None)
        state = self._states.history.final_state(device, accepted, group.method.state)
        self.script.continue_from(state)

        next_round = offer.rounds if accepted is None else accepted.next_round
        if next_round and self.script.lacks_state(state):
            log_notice(logger, _lost_script_state(device, next_round - 1))
            await report_lost_final_state(stream, device)

    async def _upload_state(self, stream: TrainStream, request: pb.StateRequest) -> None:
        """Send the state that an audit asks for, or continue an interrupted upload."""
        if not self._states.is_audited:
            return
        wanted = StateRequest(request.device_id, request.sha256)
        await stream.write(state_chunks(wanted, self._states.find(wanted), request.offset))

    async def _resume(
        self, stream: TrainStream, connector: Connector, joined: _Joined, offer: pb.Resume
    ) -> None:
        """Continue an interrupted round on a new stream.

        The `Ready` message tells the server how much of the round this process has received. If the
        process had begun its reply, it then sends the rest, from the offset in `offer`.
        """
        has_reply = self._pending.plan_id == offer.plan_id
        resume = joined.decoder.incomplete
        if has_reply or self._assignment is not None:
            resume = pb.Resume(plan_id=offer.plan_id, has_round=True)

        model_id = None if self._model is None else self._model.id
        claims = joined.claims._replace(
            model_id=model_id, resume=resume, script_version=self._script_version
        )
        await stream.write([encode_ready(claims)])

        connector.admitted()
        logger.info("reconnected; continuing the unfinished round")
        if has_reply:
            await self._pending.send(stream, offer.offset)

    async def _join(self, stream: TrainStream, connector: Connector, sent: pb.Welcome) -> _Joined:
        """Read the Welcome, fetch the dataset, and send Ready."""
        await self._pending.discard()
        await self._ahead.take()
        welcome = self._accept_welcome(sent)
        connector.admitted()  # --connect-timeout must not include a long download
        welcome.local.import_optimizer()
        threadpool_limits(1)  # again, because a plug-in may have loaded its own BLAS

        if self._own_data is None:
            self._own_data = OwnData(welcome, self.data, self.attack, reports=self.reports)
        own_data = self._own_data
        arrays = own_data.arrays
        if not arrays:
            digest = DatasetDigest(welcome.dataset_bytes, welcome.dataset_sha256)
            arrays = await self.datasets.get(stream.channel, stream.token, digest)

        group = welcome.group(arrays, self.attack, self.secrets, self.attack_options)
        if self.ledger is not None:
            if self._protected_group is None:
                self._protected_group = protected_group(welcome, group, arrays, self.ledger)
            group = self._protected_group
        await self._attach_script(welcome, group)

        claims = self._complete_claims(own_data.claims(welcome, arrays), welcome, group)
        await stream.write([encode_ready(claims)])
        ids = format_ids(welcome.devices)
        logger.info("joined as devices %s", ids, extra={"devices": list(welcome.devices)})
        if self.secrets is not None and not self.secrets.may_attack(welcome.devices):
            notice = Notice(
                "devices-will-not-attack",
                f"devices {ids} will not attack; add them to [devices] byzantine in --experiment",
                devices=tuple(welcome.devices),
            )
            log_notice(logger, notice)

        if columns_without_scales(welcome.problem):
            # The server answers the `Ready` message with the scales of these columns.
            welcome = with_scaled_problem(welcome, await stream.read(), self.code)
            self._last_welcome = welcome.training_settings()
            own_data.encode(welcome)
            arrays = own_data.arrays
            group = welcome.group(arrays, self.attack, self.secrets, self.attack_options)

        group = self._states.load(welcome, group, self._script_signature)
        if self.reports:
            group = _with_evaluator(group, welcome, own_data)

        dtype = group.method.local.objective.dtype
        decoder = RoundDecoder(
            welcome,
            dtype,
            copy=self._model,
            buffers=group.method.initial_buffers,
        )
        return _Joined(decoder=decoder, group=group, claims=claims, welcome=welcome)

    def _accept_welcome(self, sent: pb.Welcome) -> Welcome:
        """Forget the previous stream's round, then decode and check the Welcome."""
        self._joined = None
        self._assignment = None
        self._states.begin_stream()

        welcome = decode_welcome(sent, self.devices, self.code)
        check_privacy(
            welcome,
            attack=self.attack,
            ledger=self.ledger,
            simulates=self.simulates_privacy,
            reports=self.reports,
        )

        earlier = self._last_welcome
        self._last_welcome = welcome.training_settings()
        if earlier is None or earlier.run_id != welcome.run_id:
            self._begin_run(welcome)
        if earlier != self._last_welcome:  # a hostile server can change anything under the same id
            self._forget_derived_values()
        self.devices = welcome.devices
        self.has_joined = True
        return welcome

    def _complete_claims(
        self, claims: ReadyClaims, welcome: Welcome, group: DeviceGroup
    ) -> ReadyClaims:
        """Add the claims about this process to the claims about its data."""
        local = group.method.local
        if self._arithmetic is None:
            self._arithmetic = welcome.arithmetic(local)
        claims = claims._replace(
            arithmetic=self._arithmetic,
            audited=welcome.audited,
            script_version=self._script_version,
            wants_unused=True,
            adds_noise=isinstance(local, NoisyGradients),
            has_local_tensors=self.script is not None and self.script.has_local_tensors,
        )
        if welcome.downlink_bits is None:
            return claims

        if self._model is None:
            script_weights = None if self.script is None else self.script.initial
            self._model = ModelCopy(welcome, local.objective, script_weights)
        return claims._replace(model_id=self._model.id)

    async def _attach_script(self, welcome: Welcome, group: DeviceGroup) -> None:
        """Let the script check the server's model, and make it compute the device's updates."""
        stage = group.method.local
        if not isinstance(stage, ScriptUpdate):
            if self._has_script:
                message = 'a training script can only join a run with [problem] kind = "external"'
                raise ConfigError(message, key="problem.kind", code="conflict")
            return
        if not self._has_script or len(group.devices) > 1:
            problem = "each device of this run needs its own training script"
            fix = "pass one --device, and append the script's command, as in: -- python train.py"
            raise ConfigError(f"{problem}; {fix}", key="--device", code="missing")
        welcome.check_compatibility(self.attack)

        await asyncio.to_thread(self._welcome_script, welcome, stage)

    def _welcome_script(self, welcome: Welcome, stage: ScriptUpdate) -> None:
        """Start the script if there is none, and tell it about the run."""
        if self.script is None:
            assert self.start_script is not None
            self.script = self.start_script()

        facts = RunFacts(
            id=welcome.run_id,
            name=welcome.run_name,
            rounds=welcome.rounds,
            device_count=welcome.device_count,
            config=welcome.script_settings.to_table(),
        )
        device = welcome.devices[0]
        self.script.welcome(stage, device, welcome.keys[0], facts)
        self.script.evaluation_every = welcome.evaluation_every
        stage.scripts[device] = self.script

    def _replace_script(self, error: OutdatedScriptError) -> None:
        """Start a fresh script without leaving the round; raises `error` if that is impossible."""
        if self.start_script is None:
            raise error
        notice = Notice(
            "script-replaced-after-resume",
            "starting a fresh script, because the resumed run has changed",
        )
        log_notice(logger, notice)
        assert self._joined is not None
        stage = self._joined.group.method.local
        assert isinstance(stage, ScriptUpdate)
        previous = (self._script_version, self._script_signature)
        self.script = None
        self._welcome_script(self._joined.welcome, stage)
        if (self._script_version, self._script_signature) != previous:
            self._joined = None
            raise _ChangedScriptError("the fresh script differs from the previous one")

    def _begin_run(self, run: Welcome) -> None:
        """Discard everything that belongs to an earlier run."""
        logger.info("the server runs %r, with the id %s", run.run_name[:100], run.run_id)
        if self.final is not None:
            self.final.check_run(run.run_id)
            self.final.reset()
        self._utilization = UtilizationMeter()
        self._states.begin_run(run)

    def _forget_derived_values(self) -> None:
        """Discard everything that was computed from the settings of an earlier Welcome."""
        self._own_data = None
        self._arithmetic = None
        self._model = None
        self._protected_group = None

    async def _states_before(
        self, stream: TrainStream, group: DeviceGroup, assignment: Assignment
    ) -> DeviceStates | None:
        """Return the devices' states before a round, fetching lost states from the server.

        The result is None if the round closes before a lost state has been downloaded.
        """
        history = self._states.history
        states, lost = history.states_before(assignment, group.devices, group.method.state)
        lost = tuple(slot for slot in lost if group.method.lacks_state(group.devices[slot], {}))
        if not lost:
            return states

        for slot in lost:
            assert assignment.last_accepted is not None  # only stateful devices can lose a state
            device = group.devices[slot]
            logger.info("device %d: fetching its lost estimator state from the server", device)
            state = await fetch_estimator_state(stream, group, assignment, slot)
            if state is None:
                return None
            accepted = assignment.last_accepted[slot]
            history.recover(device, accepted, state)
            if self.script is not None:
                log_notice(logger, _lost_script_state(device, accepted.next_round - 1))

        states, _ = history.states_before(assignment, group.devices, group.method.state)
        return states

    def _train_ahead(
        self, group: DeviceGroup, assignment: Assignment, rounds: int, reply: Computed
    ) -> TrainedAhead | None:
        """Train the round after a reply if all devices of the process may; runs in a thread."""
        slots = slots_ahead(group.method, assignment, reply.payloads, rounds)
        if len(slots) < len(self.devices):
            return None

        local = group.method.local
        states = self._states.history.latest
        started = time.monotonic()
        steps = local.settings.steps_in_budget(self.slowdown.step_seconds)
        with self.slowdown.computing(steps):
            predicted = within_budget(next_assignment(assignment, slots), local, steps)
            result = train_ahead(group, predicted, states)
            if self.script is not None:
                self.script.result()
        own_states = {device: states[device] for device in group.devices}
        return TrainedAhead(predicted, own_states, result, seconds=time.monotonic() - started)

    def _timed_compute(
        self,
        group: DeviceGroup,
        assignment: Assignment,
        before: DeviceStates,
        ahead: TrainedAhead | None,
    ) -> Computed:
        """Call `_compute`, and add the report on the time spent computing if one is due."""
        started = time.monotonic()
        computed = self._compute(group, assignment, before, ahead)
        seconds = time.monotonic() - started
        if ahead is not None:
            seconds += ahead.seconds
        return computed._replace(utilization=self._utilization.reply_computed(seconds))

    def _compute(
        self,
        group: DeviceGroup,
        assignment: Assignment,
        before: DeviceStates,
        ahead: TrainedAhead | None = None,
    ) -> Computed:
        """Compute the devices' payloads and metrics, and save their states; may run in a thread."""
        local = group.method.local
        if ahead is None:
            steps = local.settings.steps_in_budget(self.slowdown.step_seconds)
            limited = within_budget(assignment, local, steps)
            trained = None
        else:
            steps = 0
            limited = replace(assignment, steps=ahead.assignment.steps)
            trained = ahead.result

        with self.slowdown.computing(steps):
            try:
                payloads, after = device_messages(group, limited, before, trained)
            except OutdatedScriptError as error:
                self._replace_script(error)
                payloads, after = device_messages(group, limited, before)

        payloads = self._states.add(assignment, group, before, after, payloads)
        if local.evaluator is None:
            return Computed(payloads)

        metrics_by_device = {
            device: local.evaluator.round_metrics(
                device, assignment.round, assignment.model, assignment.buffers
            )
            for device in group.devices
        }
        metrics = [metrics_by_device.get(device, {}) for device in self.devices]
        report = encode_report(assignment.round, metrics) if any(metrics) else b""
        return Computed(payloads, report, declined=_declined(local, group.devices))


def _declined(local: LocalUpdate, devices: Sequence[int]) -> bytes:
    """The Declined message of a script that has skipped its round; otherwise empty.

    A script that has ended does not decline, so that a round that needs it waits for its restart.
    """
    for failure in local.script_failures(devices).values():
        if failure.reason in (FailureReason.SKIPPED, FailureReason.NON_FINITE):
            return encode_declined(failure)
    return b""


def _with_evaluator(group: DeviceGroup, welcome: Welcome, own_data: OwnData) -> DeviceGroup:
    """Return a group whose devices evaluate the model on their held-out samples."""
    evaluator = HeldOutEvaluator(welcome.problem, own_data.held_out, welcome.evaluation_every)
    local = replace(group.method.local, evaluator=evaluator)
    return replace(group, method=replace(group.method, local=local))


def _lost_script_state(device: int, round: int) -> Notice:
    return Notice(
        "script-state-lost",
        f"device {device} has lost its state after round {round}, so its script continues from a "
        "fresh state; restarts must use the same --state directory, and the same state= and "
        "keep_local",
        devices=(device,),
    )
