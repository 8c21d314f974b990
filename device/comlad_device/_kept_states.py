"""The states that a process keeps for its devices: in memory, on disk, and for audits."""

import logging
from collections.abc import Collection
from dataclasses import replace
from pathlib import Path
from typing import Literal

from comlad.audit import CommittedStates, needs_commitments
from comlad.compression import Payload
from comlad.estimators import StateVectors
from comlad.rounds import Assignment, DeviceGroup, DeviceStates, StateHistory, StateRequest
from comlad.wire import Welcome
from comlad_device._needs import resource_warnings
from comlad_device._state_files import StateFiles, open_state_files

logger = logging.getLogger(__name__)

_LOST_STATE_WARNING = (
    "device %d no longer has the state that an audit asks for, so the server suspends it; if an "
    "earlier process saved that state, restart with the same --state directory"
)


class KeptStates:
    """Owns the devices' states. They survive a reconnection to the same run.

    Args:
        option: Where the states are saved; see `open_state_files`.

    Attributes:
        history: The states after the latest rounds, and those of the server's checkpoints.
        checkpoints: The rounds from which the server can resume.
    """

    def __init__(self, option: Path | Literal["auto"] | None) -> None:
        self.history = StateHistory()
        self.checkpoints: Collection[int] = ()
        self._option = option
        self._signature = ""  # that of the script whose states are in `history`
        self._files: StateFiles | None = None
        self._has_loaded = False  # true after the first attempt to load this run's state files
        self._committed: CommittedStates | None = None  # only if audits need the states

    @property
    def is_audited(self) -> bool:
        """True if the server may ask for a state."""
        return self._committed is not None

    def begin_run(self, run: Welcome) -> None:
        """Discard the states of an earlier run."""
        self.forget()
        self.close()
        self._committed = None
        if run.audited and needs_commitments(run.device_state):
            self._committed = CommittedStates(run.estimator)

    def begin_stream(self) -> None:
        """Discard what the server has sent on an earlier stream, because it may have restarted."""
        self.history.forget_recovered()
        self.checkpoints = ()

    def forget(self) -> None:
        """Treat all states as lost."""
        self.history = StateHistory()

    def load(self, run: Welcome, group: DeviceGroup, signature: str) -> DeviceGroup:
        """Continue from the saved states, if any, and return a group that saves its new ones.

        States that do not fit the `signature` of the current script count as lost.

        Raises:
            ConfigError: The directory of the states is unusable.
        """
        if signature != self._signature:
            self.forget()
            self.close()
            self._signature = signature

        if not self._has_loaded:
            self._has_loaded = True
            self._files = open_state_files(self._option, run, signature)
            if self._files is not None:
                self.history = self._files.load()
            directory = None if self._files is None else self._files.directory
            for warning in resource_warnings(group.method, len(run.devices), directory):
                logger.warning("%s", warning)

        return group if self._files is None else replace(group, store=self._files.store)

    def add(
        self,
        assignment: Assignment,
        group: DeviceGroup,
        before: DeviceStates,
        after: DeviceStates,
        payloads: list[Payload | None],
    ) -> list[Payload | None]:
        """Save the states after a round, and return its payloads with any digests for audits.

        Call this before sending: the server may accept a reply even if its transfer fails here.
        """
        if self._files is not None:
            after = self._files.stored(before, after)
        self.history.add(
            assignment,
            group.devices,
            group.method.state,
            before,
            after,
            checkpoints=self.checkpoints,
            payloads=payloads,
        )
        if self._files is not None and after:
            self._files.save(self.history)

        if self._committed is None:
            return payloads
        return self._committed(group.devices, payloads, before, after)

    def find(self, request: StateRequest) -> StateVectors | None:
        """The state that an audit asks for; None if it is lost. Requires `is_audited`."""
        assert self._committed is not None
        device, digest = request
        state = self._committed.find(device, digest)
        if state is None:  # an earlier process may have saved it
            self._committed.restore(device, self.history.estimator_states(device))
            state = self._committed.find(device, digest)
        if state is None:
            logger.warning(_LOST_STATE_WARNING, device)
        return state

    def release(self, *, may_continue: bool) -> None:
        """Free the disk after the run, except for the states that a continuation may need."""
        if self._files is None:
            return
        if may_continue:
            self._files.mark_finished(self.history)
        elif self._option == "auto":
            self._files.delete()

    def close(self) -> None:
        """Unlock the files. The next call of `load` reads them again."""
        if self._files is not None:
            self._files.close()
        self._files = None
        self._has_loaded = False
