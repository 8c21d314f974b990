"""Track the private state of a device whose upload has missed the end of the run.

Such a device extends the run (see `_debts`), and its link may be just as slow at the new end. It
may also be honest, so the run cannot give it up. The server therefore audits all its later replies,
and derives each state from the previous one. A device that rounds differently uploads each new
state instead, before its next update counts. Either way, the run can end without its upload.

The states are only a cache. After a restart of the server, the device uploads its state once more.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial

from comlad.algorithms.estimators import StateVectors
from comlad.errors import MessageError
from comlad.rounds import StateRequest, state_digest
from comlad_server.audit._evidence import Case, RawReplies
from comlad_server.audit._verifier import Verifier
from comlad_server.records import Finding
from comlad_server.rounds import Compute, Work


class TrackedStates:
    """The server's copies of the private states of the devices that have been overdue.

    Args:
        verifier: Derives the state after a reply.
        findings: The run's list of findings, which `Sanctions` keeps up to date.

    Attributes:
        states: Each state, under the request that would otherwise fetch it. The digest in that
            request is the server's own, so a miscomputed state is never used.
    """

    def __init__(self, verifier: Verifier, findings: Sequence[Finding]) -> None:
        self.states: dict[StateRequest, StateVectors] = {}
        self._verifier = verifier
        self._findings = findings

    @property
    def devices(self) -> set[int]:
        """The ids of the tracked devices."""
        return {finding.device for finding in self._findings if finding.kind == "overdue"}

    def advance(self, case: Case) -> Iterator[Work]:
        """Keep the states before and after a reply that has passed its audit."""
        if case.before is None or case.device not in self.devices:
            return
        self._add(case.device, case.before)  # the device returns to it if the round is skipped

        if case.after is None:
            yield Compute(partial(self._derive_state_after, case))
        else:
            self._add(case.device, case.after)

    def add_recovered(self, replies: RawReplies) -> None:
        """Keep the states that the server has sent as replacements for lost ones."""
        for device in self.devices.intersection(replies.recovered_devices()):
            self._add(device, replies.recovered_state(device))

    def keep_only(self, committed: Mapping[int, Collection[bytes]]) -> None:
        """Free all states except those with these digests, by device id."""
        for request in list(self.states):
            if request.digest not in committed.get(request.device, ()):
                del self.states[request]

    def _derive_state_after(self, case: Case) -> None:
        with suppress(MessageError):  # a rejected reply does not change the state
            self._add(case.device, self._verifier.state_after(case))

    def _add(self, device: int, state: StateVectors) -> None:
        self.states[StateRequest(device, state_digest(state))] = state
