"""Audit the closed rounds of a networked run: fetch states, compute in a thread, and exclude."""

import asyncio
import math
import secrets
import time
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from numpy.random import Generator, default_rng

from comlad.audit import Auditor, RoundAudit, StateRequest, unlike_host_risk
from comlad.errors import MessageError, RoundError, Status
from comlad.estimators import StateVectors
from comlad.experiment import Prepared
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
)
from comlad_server._connections import Connections
from comlad_server._events import Observer
from comlad_server._peers import Call, Peers
from comlad_server._stream import Stream
from comlad_server.audit_files import DeviceKey, read_findings, read_key, write_audit

# Audits are computed in a thread if the last ones took longer.
_LONG_AUDIT_S = 0.005


def secret_generator() -> Generator:
    """A generator from the operating system's random numbers, which no device can predict."""
    return default_rng(secrets.randbits(128))


@dataclass(eq=False, slots=True)
class _Upload:
    """A state for which a stream was asked."""

    stream: Stream
    byte_count: ByteCount
    data: bytearray = field(default_factory=bytearray)
    is_complete: bool = False


class Audits:
    """The audits of a server. Devices that the evidence in the run's directory excludes stay out.

    Args:
        prepared: The experiment.
        auditor: The session's.
        connections: The streams of the run.
        directory: The run's.
        observe: Called with events.
        peers: Revokes keys.
    """

    def __init__(
        self,
        prepared: Prepared,
        auditor: Auditor,
        connections: Connections,
        directory: Path,
        observe: Observer,
        *,
        peers: Peers,
    ) -> None:
        self._prepared, self._auditor, self._connections = prepared, auditor, connections
        self._peers, self._directory, self._observe = peers, directory, observe
        self._keys: dict[int, DeviceKey] = {}  # by device id
        self._uploads: dict[StateRequest, _Upload] = {}
        vectors = prepared.experiment.estimator.state_size.device
        self._max_bytes = estimator_state_bound(prepared.width, vectors)
        self._seconds = math.inf  # of the last computation
        self._heard_at = 0.0  # the time of the last request or chunk
        self._is_stopped = False
        auditor.restart(findings := read_findings(directory))
        for finding in findings:  # the server may have died right after it wrote one
            if finding.out and (key := read_key(directory, finding)):
                auditor.exclude_with(finding, key.devices)
                self._revoke(finding, key)
        for device, finding in auditor.out.items():
            connections.exclude(device, finding.description)

    def note_key(self, devices: Iterable[int], call: Call) -> None:
        """Keep the key with which devices have joined: all that it names are out together."""
        if (identity := call.identity) is None:
            return
        count = self._prepared.experiment.devices.count
        named = frozenset(i for ids in identity.ranges for i in ids[:count] if i < count)
        for device in devices:
            before = self._keys[device].devices if device in self._keys else named
            self._keys[device] = DeviceKey(call.serial_number, before & named)

    def admit(self, claims: ReadyClaims, *, is_alike: bool) -> None:
        """Raise MessageError for a process whose honest replies could fail an audit."""
        if not claims.audited:
            reason = "a device without Ready.audited: must support audits in this run"
            raise MessageError(reason, Status.FAILED_PRECONDITION)
        if not is_alike and (risk := unlike_host_risk(self._prepared)):
            reason = (
                f"a host with other last bits: must be like the server for audits, since {risk}"
            )
            raise MessageError(reason, Status.FAILED_PRECONDITION)

    def request_states(self, closed: ClosedRound) -> None:
        """Ask the audited devices for the states that are wanted next."""
        assert closed.audit is not None
        self._uploads, self._heard_at = {}, time.monotonic()
        byte_count = closed.opened.byte_count
        for request in closed.audit.wanted():
            if (stream := self._connections.stream_of(device := request.device)) is not None:
                with suppress(ConnectionError):
                    stream.send(message := encode_state_request(request))
                    stream.due_chunks += self._max_bytes // STATE_CHUNK_BYTES + 1
                    count_state_message(byte_count, Direction.DOWN, stream.devices, device, message)
                    self._uploads[request] = _Upload(stream, byte_count)

    def receive(self, stream: Stream, data: bytes) -> None:
        """Receive a StateChunk; one that comes too late is dropped.

        Raises:
            MessageError: No honest device would send it; the stream must be cut off.
        """
        chunk = parse_state_chunk(data)
        upload = self._uploads.get(StateRequest(chunk.device_id, chunk.sha256))
        stream.due_chunks -= 1
        if stream.due_chunks < 0:
            raise MessageError("a StateChunk: must answer a request", Status.RESOURCE_EXHAUSTED)
        if upload is None or upload.stream is not stream or upload.is_complete:
            return
        count_state_message(upload.byte_count, Direction.UP, stream.devices, chunk.device_id, data)
        if len(upload.data) + len(chunk.data) > self._max_bytes:
            reason = f"a longer state: must be at most {self._max_bytes} bytes"
            raise MessageError(reason, Status.RESOURCE_EXHAUSTED)
        upload.data += chunk.data
        upload.is_complete, self._heard_at = chunk.last, time.monotonic()
        self._connections.notify()

    async def complete(self, closed: ClosedRound) -> None:
        """Audit a round after `request_states`, and exclude the devices that are caught.

        Raises:
            OSError: The evidence could not be written.
        """
        audit = closed.audit
        assert audit is not None
        while not audit.is_complete:
            states = await self._states(audit)
            if self._seconds > _LONG_AUDIT_S:
                await asyncio.to_thread(self._compute, audit, states)
            else:
                self._compute(audit, states)
            self.request_states(closed)
        if audit.state_bytes and closed.state.round == self._auditor.rounds:  # no round is open
            self._connections.count_traffic(closed.opened.byte_count)
        audited = self._keys.keys() & {*audit.verdicts, *audit.unanswered}
        self._auditor.conclude(audit, {device: self._keys[device].devices for device in audited})
        # On the disk first: a server that dies from here on finds them when it is resumed.
        for finding in write_audit(self._directory, self._prepared, audit, self._keys):
            self._announce(finding)

    def stop(self) -> None:
        """Wait for no more states; their devices are not to blame."""
        self._is_stopped = True

    def _announce(self, finding: Finding) -> None:
        fields = {"round": finding.round, "device": finding.device, "out": finding.out}
        self._observe({"event": "caught", **fields, "reason": finding.sentence})
        if finding.out:
            self._connections.exclude(finding.device, finding.description)
            if key := self._keys.get(finding.device):
                self._revoke(finding, key)

    def _revoke(self, finding: Finding, key: DeviceKey) -> None:
        """Revoke a key for a wrong reply; a state that is not sent proves no attack."""
        table = self._prepared.experiment.audit
        if table is not None and table.revoke and finding.kind == "wrong":
            self._peers.revoke_caught(key.serial_number, finding)

    def _compute(self, audit: RoundAudit, states: dict[int, StateVectors | None]) -> None:
        started = time.perf_counter()
        audit.compute(states)
        self._seconds = time.perf_counter() - started

    async def _states(self, audit: RoundAudit) -> dict[int, StateVectors | None]:
        """Wait for the requested states, as `RoundAudit.compute` takes them."""
        if self._uploads:
            await self._wait_for_uploads()
        states = {each.device: self._decode(self._uploads.get(each)) for each in audit.wanted()}
        return {device: state for device, state in states.items() if state or not self._is_stopped}

    async def _wait_for_uploads(self) -> None:
        """Wait as long as a slow honest device needs, which first finishes its next reply."""
        experiment, connections = self._prepared.experiment, self._connections
        silence_s = 2 * experiment.devices.deadline_s
        replies = self._max_bytes / experiment.compressor.max_bytes(self._prepared.width)
        end = time.monotonic() + silence_s + replies * experiment.devices.deadline_s
        with suppress(TimeoutError, RoundError):
            while not self._is_stopped and any(
                each.stream in connections.ready and not each.is_complete
                for each in self._uploads.values()
            ):
                async with asyncio.timeout(min(end, self._heard_at + silence_s) - time.monotonic()):
                    await connections.wait_for_change()
        connections.notify()  # the open round must learn of a stop, too

    def _decode(self, upload: _Upload | None) -> StateVectors | None:
        if upload is not None and upload.is_complete:
            with suppress(MessageError):
                width, dtype = self._prepared.width, self._prepared.dtype
                return decode_estimator_state(bytes(upload.data), width, dtype) or None
        return None
