"""The start of a stream: the process sends Join, receives Welcome, and answers with Ready."""

import asyncio
from collections.abc import Sequence
from functools import partial
from weakref import WeakValueDictionary

from comlad.config import format_ids
from comlad.errors import MessageError, Status
from comlad.problems.datasets import columns_without_scales, states_samples_at_join
from comlad.system.tls import PeerIdentity
from comlad.v1 import training_pb2 as pb
from comlad.wire import MAX_JOIN_BYTES, ReadyClaims, parse_join, parse_ready, parse_request
from comlad_server.connections._datasets import DatasetOffer
from comlad_server.connections._refusals import Context
from comlad_server.connections._stream import Stream
from comlad_server.connections.device_claims import Claims, Fingerprints, check_data_digests
from comlad_server.connections.device_feedback import ScriptReports
from comlad_server.connections.dispatch import Dispatcher
from comlad_server.connections.hooks import ServerHook
from comlad_server.connections.stream_table import StreamTable
from comlad_server.coordinator import events
from comlad_server.events import Observer
from comlad_server.events.devices import ArithmeticMatched
from comlad_server.messages import encode_scaled_problem, encode_welcome, shared_welcome
from comlad_server.security.admission import Call
from comlad_server.setup import PreparedRun, data_digests_for

# The time limit for sending Join.
_JOIN_TIMEOUT_S = 20.0


class Handshake:
    """Describes the run to a joining process, and checks the process's claims."""

    def __init__(
        self,
        prepared: PreparedRun,
        run_id: str,
        *,
        hooks: Sequence[ServerHook],
        streams: StreamTable,
        dispatcher: Dispatcher,
        claims: Claims,
        scripts: ScriptReports,
        observe: Observer,
    ) -> None:
        self._prepared = prepared
        self._run_id = run_id
        self._hooks = hooks
        self._streams = streams
        self._dispatcher = dispatcher
        self._claims = claims
        self._scripts = scripts
        self._observe = observe

        problem = prepared.experiment.problem
        needs_samples = states_samples_at_join(problem)
        columns = len(columns_without_scales(problem))
        self._parse_ready = partial(
            parse_ready,
            needs_samples=needs_samples,
            columns=columns,
            is_script=prepared.experiment.uses_scripts,
        )

        self._welcome = shared_welcome(prepared)
        self._fingerprints = Fingerprints(prepared)

        # A join allocates memory for an untrusted peer, so each peer gets one at a time.
        self._join_locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()

    async def read_join(
        self, context: Context, identity: PeerIdentity | None
    ) -> tuple[tuple[int, ...], pb.Join]:
        """Return the Join of a new call and its device ids, or raise MessageError."""
        lock = self._join_locks.setdefault(context.peer(), asyncio.Lock())
        try:
            async with asyncio.timeout(_JOIN_TIMEOUT_S), lock:
                data = await context.read()
        except TimeoutError as error:  # the link may be down, so the device should try again
            reason = f"no Join arrived within {_JOIN_TIMEOUT_S:.0f} s"
            raise MessageError(reason, Status.UNAVAILABLE, key="join", code="missing") from error
        if not isinstance(data, bytes):
            raise MessageError("the stream ended before sending Join", key="join", code="missing")

        request = parse_request(data, MAX_JOIN_BYTES)
        settings = self._prepared.experiment.devices
        devices = parse_join(request, settings.count, identity)
        check_not_retired(devices, settings.retired)
        return devices, request.join

    def has_seen_end(self, join: pb.Join, finished: bytes) -> bool:
        """Return True if a process has already received this `Finished` message of the run."""
        if join.last_run.run_id != self._run_id:
            return False
        return pb.TrainResponse.FromString(finished).finished.rounds == join.last_run.rounds

    def welcome(
        self, stream: Stream, call: Call, offer: DatasetOffer, resume: pb.Resume | None
    ) -> None:
        """Queue the Welcome of a stream that has just joined, and tell the hooks."""
        welcome = encode_welcome(
            self._prepared,
            stream.devices,
            dataset=offer.dataset,
            index=offer.dataset_index,
            token=stream.token,
            resume=resume,
            run_id=self._run_id,
            shared=self._welcome,
        )
        stream.outbox.send(welcome)
        for hook in self._hooks:
            hook.joined(stream.devices, call)

    async def accept_ready(self, stream: Stream, data: bytes) -> ReadyClaims:
        """Check and record a Ready message; raises MessageError to refuse the process."""
        devices = stream.devices
        claims = self._parse_ready(data, len(devices))

        # First, because different data would also look like different arithmetic.
        check_data_digests(data_digests_for(self._prepared, devices), claims.data_digests)
        event = await self._fingerprints.compare(devices, claims.arithmetic)
        is_match = isinstance(event, ArithmeticMatched)
        if event and self._claims.set_build(devices, event.build, differs=not is_match):
            self._observe(event)

        for hook in self._hooks:
            hook.admit(devices, claims, is_match)

        self._claims.set_counts(devices, claims)
        if self._dispatcher.opened is not None:  # otherwise the next round passes on the counts
            self._dispatcher.handle(events.Claimed(self._claims.samples))
        if self._prepared.experiment.uses_scripts:
            self._scripts.set_version(devices, claims.script_version)
        stream.receive_ready(claims)
        return claims

    def announce_scales(self, prepared: PreparedRun) -> None:
        """Send the feature scales to the connected devices; later ones get them in Welcome."""
        self._prepared = prepared
        self._welcome = shared_welcome(prepared)
        message = encode_scaled_problem(prepared.experiment.problem)
        for stream in self._streams.joined:
            stream.outbox.send(message)


def check_not_retired(devices: Sequence[int], retired: Sequence[int]) -> None:
    """Raise MessageError if a joining process has a retired device."""
    refused = set(retired).intersection(devices)
    if not refused:
        return
    others = set(devices) - refused
    fix = "stop this process, or ask the server's operator for a new id"
    if others:
        fix = f"restart this process with --device {format_ids(others)}"
    reason = f"device {min(refused)} has been retired from this federation; {fix}"
    raise MessageError(reason, Status.PERMISSION_DENIED, key="device_ids", code="unexpected")
