"""The audits of a networked run: fetch states, recompute replies in a thread, and save evidence."""

import asyncio
import math
import secrets
import time
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from numpy.random import default_rng

from comlad.audit import (
    Auditor,
    Rollback,
    RoundAudit,
    StateRequest,
    arithmetic_risk,
    has_negligible_tolerance,
    rounds_alike,
)
from comlad.coordinator import SILENCE_S, ProgressTimer
from comlad.errors import MessageError, RoundError, Status
from comlad.estimators import StateVectors
from comlad.rounds import describe_build
from comlad.runs import ByteCount, Direction, Finding
from comlad.session import ClosedRound
from comlad.wire import (
    STATE_CHUNK_BYTES,
    ReadyClaims,
    count_state_message,
    decode_estimator_state,
    encode_state_request,
    estimator_state_bound,
    parse_state_chunk,
    starts_with_event,
)
from comlad_server._connections import Connections
from comlad_server._hooks import ServerHook
from comlad_server._peers import Call, Peers
from comlad_server._stream import Stream
from comlad_server.audit_files import DeviceKey, read_findings, read_key, write_audit

# An audit runs in a thread if the previous one took longer than this.
_LONG_AUDIT_S = 0.005
# The longest wait for a disconnected device; comlad-device pauses for up to 8 s.
_RECONNECT_S = 10.0


@dataclass(eq=False, slots=True)
class _Upload:
    """A state that an audit needs. It is requested again if the device reconnects."""

    byte_count: ByteCount
    timer: ProgressTimer  # shared by the uploads of a stream, which take turns
    stream: Stream | None = None  # the last stream that was asked
    data: bytearray = field(default_factory=bytearray)
    credited: int = 0  # the longest `data` so far; repeated bytes are not progress
    awaited_until: float = math.inf  # set while the device is disconnected
    is_complete: bool = False


class AuditDriver(ServerHook):
    """Drives an `Auditor` over the network. Bans in the run's `directory` survive a restart."""

    def __init__(
        self, auditor: Auditor, connections: Connections, directory: Path, peers: Peers
    ) -> None:
        self._auditor = auditor
        self._method = auditor.method
        self._connections = connections
        self._peers = peers
        self._directory = directory
        self._keys: dict[int, DeviceKey] = {}  # by device id
        self._uploads: dict[StateRequest, _Upload] = {}

        state = self._method.state
        vectors = state.vectors
        if state.has_optimizer:  # an optimizer also keeps a counter
            vectors += 1
        self._max_bytes = estimator_state_bound(self._method.width, vectors)

        self._seconds = math.inf  # the duration of the last computation
        # The duration of a round excludes audits, which an attacker could prolong.
        self._audited_at = -math.inf
        self._longest_round_s = 0.0
        self._is_stopped = False
        self._build = describe_build()

        # Attackers may know the seed, so the draws come from the operating system.
        auditor.generator = lambda _: default_rng(secrets.randbits(128))

        findings = read_findings(directory)
        auditor.restart(findings)
        for finding in findings:  # the server may have died right after writing one
            if not finding.out:
                continue
            if key := read_key(directory, finding):
                auditor.ban_with(finding, key.devices)
                self._revoke(finding, key)

    def joined(self, devices: Iterable[int], call: Call) -> None:
        """Remember the devices' certificate: all devices that it names are banned together."""
        if call.identity is None:
            return

        count = self._method.device_count
        named: set[int] = set()
        for ids in call.identity.ranges:
            # The slice avoids iterating over a huge range.
            named.update(device for device in ids[:count] if device < count)
        in_certificate = frozenset(named)

        for device in devices:
            banned_together = in_certificate
            if device in self._keys:
                banned_together = self._keys[device].devices & in_certificate
            self._keys[device] = DeviceKey(call.serial_number, banned_together)

    def admit(self, devices: Sequence[int], claims: ReadyClaims, is_match: bool) -> None:
        """Refuse a process whose honest replies could fail an audit."""
        status = Status.FAILED_PRECONDITION
        if not claims.audited:
            reason = "this run is audited, but the device does not support audits"
            raise MessageError(reason, status, key="audited", code="missing")
        if rounds_alike(self._method, claims.arithmetic, self._build, is_match=is_match):
            return

        if self._auditor.settings.heterogeneous is None and has_negligible_tolerance(self._method):
            self._auditor.heterogeneous.update(devices)
        elif not self._auditor.heterogeneous.issuperset(devices):
            ids = sorted({*self._auditor.heterogeneous, *devices})
            if risk := arithmetic_risk(self._method):
                fix = f" (audits cannot allow a tolerance, because {risk})"
            else:
                fix = f", or start the server with audit.heterogeneous = {ids}"
            reason = (
                "this host's floating-point results may differ from the server's, so its updates "
                f"would fail audits; use the server's CPU type and builds, {self._build}{fix}"
            )
            raise MessageError(reason, status, key="arithmetic", code="mismatch")

    def closed(self, closed: ClosedRound) -> None:
        """Request the states that the audit needs, before devices start the next round."""
        seconds = min(self._connections.dispatcher.elapsed, time.monotonic() - self._audited_at)
        self._longest_round_s = max(self._longest_round_s, seconds)
        self._request_states(closed)

    def _request_states(self, closed: ClosedRound) -> None:
        devices = self._connections.coordinator.devices
        now = time.monotonic()
        # An honest device may first have to finish its next reply.
        round_s = devices.deadline_s or max(SILENCE_S / 2, self._longest_round_s)
        silence_s = 2 * round_s

        timers: dict[Stream | None, ProgressTimer] = {}
        self._uploads = {}
        for request in self._auditor.audit.wanted():
            stream = self._connections.stream_of(request.device)
            if stream not in timers:
                timers[stream] = ProgressTimer(now, silence_s, devices.min_bytes_per_s)
            self._uploads[request] = _Upload(closed.opened.byte_count, timers[stream])
        self._send_requests()

    def _send_requests(self) -> float:
        """Request each missing state from its device's current stream; return the time to wait."""
        now = time.monotonic()
        wait_until = now
        for request, upload in self._uploads.items():
            if upload.is_complete:
                continue
            stream = self._connections.stream_of(request.device)
            if stream is None:
                upload.awaited_until = min(upload.awaited_until, now + _RECONNECT_S)
            elif stream is not upload.stream:
                self._send_request(request, upload, stream)
            gives_up_at = min(upload.timer.expires_at, upload.awaited_until)
            wait_until = max(wait_until, gives_up_at)
        return wait_until - now

    def _send_request(self, request: StateRequest, upload: _Upload, stream: Stream) -> None:
        """Restart an upload on this stream."""
        upload.stream = stream
        upload.data = bytearray()
        upload.awaited_until = math.inf

        message = encode_state_request(request)
        with suppress(ConnectionError):
            stream.send(message)
            stream.due_chunks += self._max_bytes // STATE_CHUNK_BYTES + 1
            count_state_message(
                upload.byte_count, Direction.DOWN, stream.devices, request.device, message
            )

    def receive(self, stream: Stream, data: bytes) -> bool:
        """Consume a message if it is a StateChunk, and return True in that case.

        A chunk that the audit no longer waits for is dropped.
        """
        if not (self._auditor.has_commitments and starts_with_event(data, "state_chunk")):
            return False

        chunk = parse_state_chunk(data)
        status = Status.RESOURCE_EXHAUSTED
        upload = self._uploads.get(StateRequest(chunk.device_id, chunk.sha256))
        stream.due_chunks -= 1
        if stream.due_chunks < 0:
            raise MessageError("no state was requested from this stream", status, code="unexpected")
        if upload is None or upload.stream is not stream or upload.is_complete:
            return True

        count_state_message(upload.byte_count, Direction.UP, stream.devices, chunk.device_id, data)
        if len(upload.data) + len(chunk.data) > self._max_bytes:
            reason = f"the uploaded state exceeds {self._max_bytes} bytes"
            raise MessageError(reason, status, code="wrong-size")

        upload.data += chunk.data
        upload.is_complete = chunk.last
        new_bytes = max(len(upload.data) - upload.credited, 0)
        upload.timer.advance(new_bytes, time.monotonic())
        upload.credited = max(upload.credited, len(upload.data))
        self._connections.notify()
        return True

    async def complete(self, closed: ClosedRound) -> None:
        """Audit the round and ban the devices that fail; raises OSError if the disk is full."""
        audit = self._auditor.audit
        if audit.record is not None:
            return

        while not audit.is_complete:
            states = await self._receive_states(audit)
            if self._seconds > _LONG_AUDIT_S or audit.lookbacks:
                await asyncio.to_thread(self._compute, audit, states)
            else:
                self._compute(audit, states)
            self._request_states(closed)
        self._audited_at = time.monotonic()

        if audit.state_bytes and closed.state.round == self._auditor.rounds:  # no round is open
            self._connections.count_traffic(closed.opened.byte_count)
        audited = self._keys.keys() & {*audit.verdicts, *audit.unanswered, *audit.first_wrong}
        self._auditor.conclude({device: self._keys[device].devices for device in audited})
        # Write first, so that a server that dies from here on finds the bans when it resumes.
        for finding in write_audit(self._directory, self._auditor, self._keys):
            self._announce(finding)

    def stop(self) -> None:
        """Stop waiting for states, without blaming their devices."""
        self._is_stopped = True

    def _announce(self, finding: Finding) -> None:
        fields = {"round": finding.round, "device": finding.device, "out": finding.out}
        self._connections.emit("caught", **fields, reason=finding.sentence)
        if finding.out:
            self._connections.drop_if_banned(finding.device)
            if key := self._keys.get(finding.device):
                self._revoke(finding, key)

    def _revoke(self, finding: Finding, key: DeviceKey) -> None:
        """Revoke a banned device's certificate; otherwise withholding a state would save it."""
        if self._auditor.settings.revoke and finding.kind != "key":
            self._peers.revoke_caught(key.serial_number, finding)

    def _compute(self, audit: RoundAudit, states: dict[int, StateVectors | None]) -> None:
        started = time.perf_counter()
        audit.compute(states)
        self._seconds = time.perf_counter() - started

    async def _receive_states(self, audit: RoundAudit) -> dict[int, StateVectors | None]:
        """Wait until every upload is complete or has stopped making progress, and decode them."""
        with suppress(RoundError):
            while not self._is_stopped:
                seconds = self._send_requests()
                if seconds <= 0:
                    break
                await self._connections.wait_for_change(seconds)
        if self._uploads:
            self._connections.notify()  # the open round must learn of a stop too

        states = {}
        for request in audit.wanted():
            states[request.device] = self._decode(self._uploads.get(request))
        if self._is_stopped:  # a missing state is then not the device's fault
            return {device: state for device, state in states.items() if state}
        return states

    def _decode(self, upload: _Upload | None) -> StateVectors | None:
        """Decode an uploaded state; None if it is incomplete, invalid or empty."""
        if upload is None or not upload.is_complete:
            return None
        method = self._method
        try:
            state = decode_estimator_state(bytes(upload.data), method.width, method.dtype)
        except MessageError:
            return None
        return state or None


class Rollbacks(ServerHook):
    """Runs the search of a `Rollback` in a thread, so that the server stays responsive."""

    def __init__(self, rollback: Rollback, connections: Connections) -> None:
        self._rollback = rollback
        self._connections = connections

    async def closing(self) -> None:
        """Search for wrong updates of suspects before the round closes.

        Raises:
            RoundError: The run was stopped. A resumed run then searches again.
        """
        if devices := self._rollback.suspects:
            self._connections.emit("searching", devices=devices)
            steps = self._rollback.search()
            while await asyncio.to_thread(next, steps, False):
                self._connections.notify()
                await self._connections.wait_for_change()

    def closed(self, closed: ClosedRound) -> None:
        record = self._rollback.last
        if record is not None:
            self._connections.emit("rollback", **record._asdict(), reason=record.sentence)
