"""Drive a script's `StateKeeper` through rounds and restarts, without processes."""

from collections import deque
from typing import Any

import numpy as np

from comlad.algorithms.estimators import StateVectors
from comlad.arrays.lazy import LazyVector
from comlad.arrays.tensors import Array
from comlad.errors import Notice
from comlad_device.script._communicator import Communicator
from comlad_device.script._undo import StateKeeper
from comlad_device.script.channel import Message
from comlad_device.script.notes import NoteSender, ScriptNotes
from comlad_device.script.run_description import Readings, RunDescription
from comlad_device.script.snapshots import SnapshotVersions

FACTS = RunDescription("0" * 32, "run", rounds=10, device_count=2, config={"rate": 1})


class Script(Communicator):
    """One start of a script, which also plays its device.

    Args:
        state: The argument of `comlad.join`, like `model` and the `options`.
        earlier: The previous start, whose saved values this one continues from.
        facts: The facts about the run.
        seen: The facts that the script has read before its loop.

    Attributes:
        accepted: The snapshot of the last accepted update. Assign an older one to resume from it.
        sent: The events of the messages that the script has sent.
        warnings: The warnings that the script has logged.
    """

    def __init__(
        self,
        state: Any,
        earlier: Script | None = None,
        *,
        model: Any = None,
        facts: RunDescription = FACTS,
        seen: Readings | None = None,
        **options: Any,
    ) -> None:
        super().__init__()
        self.state = state
        self.accepted: StateVectors = {} if earlier is None else earlier.accepted
        self.notes: ScriptNotes = ScriptNotes() if earlier is None else earlier.notes
        self.sent: list[str] = []
        self.warnings: list[Notice] = []
        self._facts = facts
        self._inbox: deque[Message] = deque()
        self._latest: StateVectors = {}

        self.keeper = StateKeeper(
            self,
            {"w": np.zeros(1)} if model is None else model,
            keep_local=[],
            state=state,
            never_undo=options.get("never_undo"),
            accept_changes=options.get("accept_changes", ()),
            warn=self.warnings.append,
        )
        signature = self.keeper.welcome(NoteSender(self, self.notes.vectors()))
        self._versions = SnapshotVersions(signature)
        self.keeper.begin_loop(seen or {})

    def begin(self, round: int) -> bool:
        """Begin a round, and return `round.restored`."""
        self._versions.select(self.accepted)
        if restore := self._versions.begin_task():
            self._inbox.append(restore)
        self._inbox.append(Message("round", {}))
        self.keeper.next_task()
        return self.keeper.begin_round(round, self._facts)

    def fail(self) -> None:
        """End the round as `round.skip()` and NaN do."""
        self.keeper.round_failed()

    def update(self, *, is_accepted: bool = True) -> None:
        """End the round with an update."""
        self.keeper.is_snapshot_due = True
        self.keeper.end_body()
        if is_accepted:
            self.accepted = self._latest

    def send(self, event: str, *vectors: Array | LazyVector, **fields: Any) -> None:
        self.sent.append(event)
        arrays = [vector[:].copy() for vector in vectors]
        if event == "note":
            self.notes.save(fields["name"], arrays[0])
        else:
            self._latest = self._versions.received(arrays)

    def receive(self) -> Message:
        return self._inbox.popleft()
