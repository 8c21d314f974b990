"""The in-process counterparts of hooks that exchange messages with devices."""

from collections.abc import Sequence
from dataclasses import replace
from typing import Protocol

from comlad.audit import Auditor, CommittedStates
from comlad.engine import DeviceHook
from comlad.runs import Direction, Participation
from comlad.session._session import ClosedRound, Session
from comlad.wire import count_state_message, encode_state_request, state_chunks


class SimulatedHook(Protocol):
    """Drives a `RoundHook` in a simulation; `recorded` is the round that is being replayed."""

    replied: DeviceHook

    def closing(self, recorded: Participation) -> None:
        """Called before the session closes a round."""

    def closed(self, closed: ClosedRound, recorded: Participation) -> None:
        """Finish the hook's work on a round before it is recorded."""


def simulated_hooks(session: Session, processes: Sequence[tuple[int, ...]]) -> list[SimulatedHook]:
    """Create the counterpart of each hook that needs one."""
    return [_Audits(hook, processes) for hook in session.hooks if isinstance(hook, Auditor)]


class _Audits:
    """Answers the auditor's requests for states, and counts their bytes."""

    def __init__(self, auditor: Auditor, processes: Sequence[tuple[int, ...]]) -> None:
        self._auditor, self._committed = auditor, CommittedStates(auditor.method.estimator)
        self._streams = {device: devices for devices in processes for device in devices}
        self.replied: DeviceHook = self._committed
        if not auditor.has_commitments:
            self.replied = lambda devices, payloads, before, after: list(payloads)

    def closing(self, recorded: Participation) -> None:
        self._auditor.forced = recorded.audit.audited if recorded.audit else None

    def closed(self, closed: ClosedRound, recorded: Participation) -> None:
        audit, byte_count = self._auditor.audit, closed.opened.byte_count
        while not audit.is_complete:
            states = {}
            for request in audit.wanted():
                device, stream = request.device, self._streams[request.device]
                states[device] = self._committed.find(*request)
                asked = encode_state_request(request)
                count_state_message(byte_count, Direction.DOWN, stream, device, asked)
                for chunk in state_chunks(request, states[device]):
                    count_state_message(byte_count, Direction.UP, stream, device, chunk)
            audit.compute(states)
        if recorded.audit is None:
            self._auditor.conclude()
        else:  # the findings of the recorded run replace those of this one
            self._auditor.add(recorded.audit.findings)
            model, replies = audit.digests()
            audit.record = replace(recorded.audit, model_sha256=model, replies_sha256=replies)
