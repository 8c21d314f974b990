"""Client of a device process: joins a run, replies to its rounds, and reconnects."""

import logging
import time
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Literal

import grpc
import grpc.aio
from threadpoolctl import threadpool_limits

from comlad.attacks import Attack
from comlad.audit import CommittedStates, StateRequest, needs_commitments
from comlad.config import write_ids
from comlad.datasets import open_columns
from comlad.engine import (
    Arithmetic,
    Assignment,
    AttackTarget,
    DeviceGroup,
    DeviceHook,
    DeviceStates,
    Secrets,
    StateHistory,
    device_messages,
)
from comlad.errors import ConfigError, MessageError, Status
from comlad.privacy import NoisyGradients
from comlad.problems import Arrays
from comlad.process.grpc_settings import KEEPALIVE_S
from comlad.v1 import training_pb2 as pb
from comlad.wire import (
    ModelCopy,
    ModelMismatchError,
    RoundDecoder,
    Welcome,
    decode_dataset,
    decode_welcome,
    encode_join,
    encode_ready,
    parse_response,
    reply_messages,
    state_chunks,
    with_scaled_problem,
)
from comlad_device._ledger import Ledger
from comlad_device._own_data import OwnData
from comlad_device._protection import check_privacy, protected_group
from comlad_device._reporter import Reporter
from comlad_device._rpc import RoundClosedError, TrainStream, fetch_dataset, fetch_estimator_state
from comlad_device._state_files import StateFiles, default_directory, warn_of_no_state
from comlad_device.connection import Connector, ServerRefusedError, is_transient

logger = logging.getLogger(__name__)

# After a long pause between replies, closed rounds may be queued on the stream. Each round then
# waits for the lookahead time, to see whether a newer one follows.
_LONG_PAUSE_S, _LOOKAHEAD_S = 0.5, 0.02


class _UnknownStateError(Exception):
    """The server knows of no commitment to an estimator state, which must be fetched anew."""


@dataclass
class Client:
    """Computes and sends the messages of the devices in one process until the run ends.

    Args:
        server: HOST:PORT.
        devices: Device ids; empty: all that the certificate names.
        attack: The attack of the Byzantine devices; None: all devices are honest.
        secrets: Tells an omniscient attacker about the other devices, and which devices are
            Byzantine in which round. None: with an attack, all devices of this process always are.
        target: The point at which the attack applies.
        keys: Directory with the keys for TLS, read for every connection; None: no TLS.
        connect_timeout_s: Seconds to wait for a server that cannot be reached; None: no limit.
        code: Directories with Python files of the experiment.
        data: The devices' own samples, as for `read_device_samples`; None: the server's.
        reports: Whether the devices hold out a part of them, and report loss and accuracy on it.
        keepalive_s: Seconds between pings on an idle connection.
        state: The directory in which the devices' states outlive this process; None: none. "auto":
            `default_directory()` until the run is over, if the devices have an optimizer.
        ledger: That of the devices' own samples; they then join only protected runs.
        simulates_privacy: Whether they may use these samples in a run with simulated [privacy].
    """

    server: str
    devices: tuple[int, ...] = ()
    attack: Attack | None = None
    secrets: Secrets | None = None
    target: AttackTarget | None = None
    keys: Path | None = None
    connect_timeout_s: float | None = None
    code: tuple[Path, ...] = ()
    data: str | None = None
    reports: bool = False
    keepalive_s: float = KEEPALIVE_S
    state: Path | Literal["auto"] | None = None
    _files: StateFiles | None = None
    _has_loaded: bool = False  # or has tried to, in this run
    ledger: Ledger | None = None
    simulates_privacy: bool = False
    _last_welcome: Welcome | None = None  # without `rounds` and `evaluation_every`
    _token: bytes = b""  # of the current stream
    _datasets: dict[bytes, Arrays] = field(default_factory=dict)  # by SHA-256, the latest only
    _own_data: OwnData | None = None
    _arithmetic: Arithmetic | None = None  # kept, since it takes the time of a gradient
    _model: ModelCopy | None = None  # with a compressed downlink
    _reporter: Reporter | None = None
    _protected: DeviceGroup | None = None  # kept with its last vectors, which cost nothing again
    _history: StateHistory = field(default_factory=StateHistory)
    _committed: CommittedStates | None = None  # if audits need the estimator states
    _hooks: Sequence[DeviceHook] = ()

    async def run(self) -> int:
        """Train until the run is over; returns its number of rounds.

        Waits for a server that cannot be reached, and reconnects when the connection is lost.

        Raises:
            ServerRefusedError: The server refused the devices, or its messages are invalid.
            NoServerError: The server could not be reached within `connect_timeout_s`.
            ConfigError: The keys cannot be read, the directory of the state cannot be used, or the
                ledger refuses the run or a round.
        """
        try:
            rounds = await self._train_until_over()
            if self.ledger is not None:
                self.ledger.finish()
            if self._files is not None and self.state == "auto":
                self._files.delete()
            return rounds
        finally:
            if self.ledger is not None:
                self.ledger.settle()
            self._close_files()

    async def _train_until_over(self) -> int:
        connector = Connector(self.server, self.keys, self.connect_timeout_s, self.keepalive_s)
        while True:
            async with connector.connected() as channel:
                try:
                    return await self._train(channel, connector)
                except grpc.aio.AioRpcError as error:
                    # The other stream may be this host's own, from before it lost link or power.
                    is_taken = error.code() == grpc.StatusCode.ALREADY_EXISTS
                    if not is_transient(error) and not is_taken:
                        reason = f"{error.code().name}: {error.details()}"
                        raise ServerRefusedError(reason) from error
                    hint = " (end the other process; if its host is dead, wait)" * is_taken
                    connector.failed(f"{error.details()}{hint}")
                except _UnknownStateError as error:
                    self._history = StateHistory()
                    connector.failed(str(error), kind=type(error))
                except ModelMismatchError as error:
                    connector.failed(str(error), kind=type(error))
                except MessageError as error:
                    raise ServerRefusedError(f"invalid message: {error}") from error

    async def _train(self, channel: grpc.aio.Channel, connector: Connector) -> int:
        """Join the run on a new stream and reply to its rounds; returns their number."""
        async with TrainStream(channel) as stream:
            await stream.write([encode_join(self.devices)])
            response = parse_response(await stream.read())
            if response.WhichOneof("event") == "finished":  # the run ended without these devices
                return response.finished.rounds
            decoder, group = await self._join(channel, stream, connector, response)
            newest: Assignment | None = None  # a round to which the devices have not replied
            checkpoints: Collection[int] = ()  # the rounds from which the server can resume
            last_reply = time.monotonic()
            while True:
                match decoder.decode(await stream.read()):
                    case Assignment() as assignment:  # a Round: the model, and these devices' tasks
                        newest = assignment
                    case pb.Checkpoints(rounds=rounds):
                        checkpoints = tuple(rounds)
                    case pb.StateRequest(device_id=device, sha256=digest) if self._committed:
                        state = self._committed.find(device, digest)
                        await stream.write(state_chunks(StateRequest(device, digest), state))
                    case pb.Rejection() as rejection:
                        _on_rejection(rejection)
                    case pb.Finished(rounds=count):
                        await stream.wait_closed()  # the server counts the bytes until then
                        return count
                if newest is None:
                    continue
                now = time.monotonic()
                if now - last_reply > _LONG_PAUSE_S:
                    if await stream.is_read_ahead(_LOOKAHEAD_S):
                        continue  # it may be a newer round, and only the newest one is open
                    now = time.monotonic()
                assignment, newest, last_reply = newest, None, now
                asked = group.of_slots(assignment.slots)
                try:
                    states = await self._states_before(channel, asked, assignment)
                except RoundClosedError:
                    continue
                await stream.write(self._reply(asked, assignment, states, checkpoints))
                if self._reporter is not None:
                    await stream.write(self._reporter.take())
                    self._reporter.start(assignment)
                del assignment  # so that the next model can take the memory of this one

    async def _join(
        self,
        channel: grpc.aio.Channel,
        stream: TrainStream,
        connector: Connector,
        response: pb.TrainResponse,
    ) -> tuple[RoundDecoder, DeviceGroup]:
        """Read the response to Join, fetch the dataset, and send Ready."""
        if response.WhichOneof("event") != "welcome":
            raise MessageError("the stream does not begin with Welcome")
        welcome = decode_welcome(response.welcome, self.devices, self.code)
        check_privacy(
            welcome,
            self.attack,
            has_ledger=self.ledger is not None,
            simulates=self.simulates_privacy,
            reports=self.reports,
        )
        # These may change in a resumed run; with [privacy] other rounds are another promise.
        run = replace(welcome, rounds=welcome.rounds if welcome.privacy else 0, evaluation_every=1)
        if run != self._last_welcome:
            self._last_welcome, self._history = run, StateHistory()
            self._own_data = self._arithmetic = self._model = self._protected = None
            self._close_files()
            commits = welcome.audited and needs_commitments(welcome.device_state)
            self._committed = CommittedStates(welcome.estimator) if commits else None
            self._hooks = [self._committed] if self._committed else []
        self.devices, self._token = welcome.devices, welcome.token
        if welcome.local.optimizer is not None:
            welcome.local.optimizer.load()
        threadpool_limits(1)  # again, since a plug-in may have loaded another BLAS
        if self._own_data is None:
            self._own_data = OwnData(welcome, self.data, self.attack, reports=self.reports)
        arrays = self._own_data.arrays or await self._fetch_dataset(channel, welcome)
        group = welcome.group(arrays, self.attack, self.secrets, self.target)
        if self.ledger is not None:
            group = self._protected or protected_group(welcome, group, arrays, self.ledger)
            self._protected = group
        claims = self._own_data.claims(welcome, arrays)
        self._arithmetic = self._arithmetic or welcome.arithmetic(group.method.local)
        claims = claims._replace(arithmetic=self._arithmetic, audited=welcome.audited)
        claims = claims._replace(adds_noise=isinstance(group.method.local, NoisyGradients))
        if welcome.downlink_bits is not None:
            self._model = self._model or ModelCopy(welcome, group.method.local.objective)
            claims = claims._replace(model_id=self._model.id)
        await stream.write([encode_ready(*claims)])
        connector.admitted()
        ids = write_ids(welcome.devices)
        logger.info("joined as devices %s", ids, extra={"devices": list(welcome.devices)})
        if open_columns(welcome.problem):
            welcome = with_scaled_problem(welcome, await stream.read(), self.code)
            self._last_welcome = replace(run, problem=welcome.problem)
            self._own_data.encode(welcome)
            group = welcome.group(self._own_data.arrays, self.attack, self.secrets, self.target)
        if not self._has_loaded:
            self._load_history(welcome)
        if self.reports:
            self._reporter = Reporter(welcome, self._own_data.held_out)
        return RoundDecoder(welcome, group.method.local.objective.dtype, self._model), group

    def _load_history(self, welcome: Welcome) -> None:
        """Continue from the states that an earlier process has saved for this run."""
        self._has_loaded, run = True, repr(self._last_welcome)
        try:
            if isinstance(self.state, Path):
                self._files = StateFiles(self.state, run)
            elif self.state == "auto" and welcome.local.optimizer is not None:
                self._files = StateFiles(default_directory(), self.server + run)
        except (OSError, RuntimeError) as error:  # the latter without a home directory
            if self.state != "auto":
                raise ConfigError(f"--state {self.state}: cannot be written ({error})") from error
            warn_of_no_state(error)
        if self._files is not None:
            logger.info("the devices' state is kept in %s", self._files.directory)
            self._history = self._files.load()

    def _close_files(self) -> None:
        if self._files is not None:
            self._files.close()
        self._files, self._has_loaded = None, False

    async def _fetch_dataset(self, channel: grpc.aio.Channel, welcome: Welcome) -> Arrays:
        digest = welcome.dataset_sha256
        if digest not in self._datasets:
            data = await fetch_dataset(channel, welcome)
            self._datasets = {digest: decode_dataset(data, digest)}
        return self._datasets[digest]

    async def _states_before(
        self, channel: grpc.aio.Channel, group: DeviceGroup, assignment: Assignment
    ) -> DeviceStates:
        """The states from which the devices compute a round.

        Estimator states that this process lacks, for instance after a restart, are fetched.
        """
        asked = assignment, group.devices, group.method.state
        states, lost = self._history.states_before(*asked)
        if not lost:
            return states
        for slot in lost:
            assert assignment.last_accepted is not None  # else the estimator has no state
            device = group.devices[slot]
            logger.info("device %d recovers its estimator state from the server", device)
            state = await fetch_estimator_state(channel, self._token, group, assignment, slot)
            self._history.recover(device, assignment.last_accepted[slot], state)
        return self._history.states_before(*asked)[0]

    def _reply(
        self,
        group: DeviceGroup,
        assignment: Assignment,
        before: DeviceStates,
        checkpoints: Collection[int],
    ) -> Iterable[bytes]:
        """Compute the devices' reply from their states before the round; returns its messages."""
        payloads, after = device_messages(group, assignment, before)
        if self._files is not None:
            after = self._files.stored(before, after)
        # Before sending: the server may accept a reply although the write fails here.
        asked = assignment, group.devices, group.method.state
        self._history.add(*asked, before, after, checkpoints=checkpoints, payloads=payloads)
        if self._files is not None and after:
            self._files.save(self._history)
        for hook in self._hooks:
            payloads = hook(group.devices, payloads, before, after)
        return reply_messages(assignment, payloads) if any(payloads) else ()


def _on_rejection(rejection: pb.Rejection) -> None:
    round, reason = rejection.round, rejection.reason
    logger.warning("round %d: %s", round, reason, extra={"round": round, "reason": reason})
    if rejection.status == Status.ABORTED:
        raise _UnknownStateError(reason)
