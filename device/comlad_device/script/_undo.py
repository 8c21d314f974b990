"""The script's end of saving, restoring and undoing its state.

The rule is: **a round whose update the server does not use is undone, except for `never_undo`, and
except that a round that has failed does not get its random numbers and batches back.**

- `snapshots.py` returns the script to the snapshot of its last accepted update.
- `_never_undo.py` and `_failed_rounds.py` implement the two exceptions.
- `_settings.py` checks that the script can continue from a restored state.
"""

from collections.abc import Callable, Collection
from contextlib import suppress
from hashlib import sha256
from typing import Any

from comlad.errors import Notice
from comlad_device.script._communicator import Communicator
from comlad_device.script._failed_rounds import FailedRounds, find_counters
from comlad_device.script._never_undo import NeverUndone, refuse_privacy_in
from comlad_device.script._optimizers import require_trained_in_model, trained_ids
from comlad_device.script._settings import AcceptedChanges, replaced_setting_warnings
from comlad_device.script._state import ScriptState
from comlad_device.script.channel import Message
from comlad_device.script.notes import NEVER_UNDO, NoteSender
from comlad_device.script.run_description import Readings, RunDescription


class StateKeeper:
    """Follows the rounds of one process of a script. All ranks must call its methods.

    Args:
        communicator: Connects the ranks to the device.
        model: The argument of `comlad.join`, like the following ones.
        warn: Logs a warning.

    Attributes:
        is_snapshot_due: True from the moment that the script sends an update until its snapshot
            follows.

    Raises:
        ConfigError: An argument contains a value that cannot be saved or must not be undone, or an
            optimizer that trains a tensor outside the model.
    """

    def __init__(
        self,
        communicator: Communicator,
        model: Any,
        *,
        keep_local: list[str],
        state: Any,
        never_undo: Any,
        accept_changes: Collection[str],
        warn: Callable[[Notice], None],
    ) -> None:
        if state is None and never_undo is not None:
            state = {}  # an update must wait for the end of the loop body, as it does with a state
        self._communicator = communicator
        self._model = model
        self._keep_local = keep_local
        self._warn = warn
        self._state = ScriptState(model, keep_local, state)
        self._never_undone = NeverUndone(never_undo)
        self._accepted = AcceptedChanges(accept_changes)
        self._checked_ids: set[int] = set()  # of the tensors that the optimizers train
        self._refuse_privacy_in_state()
        self._check_optimizers()

        self._has_never_undo = never_undo is not None  # on any rank, after `welcome`
        self._signature = ""  # of all ranks; empty if none has a state
        self._has_begun = False
        self._has_compared_settings = False
        self._round: int | None = None  # the latest one
        self._is_in_body = False
        self._has_failed = False  # true from the failure of a round until the next round
        self._is_restored = False  # true from a restoration until the next round
        self._undone_counters: list[str] = []  # by the latest restoration, after a failure
        self.is_snapshot_due = False

    def welcome(self, notes: NoteSender) -> str:
        """Take the saved notes, and return the signature of the state; empty if there is none."""
        ranks = self._communicator.exchange((self._state.signature, self._has_never_undo))
        signatures = [signature for signature, _ in ranks]
        self._has_never_undo = any(has_never_undo for _, has_never_undo in ranks)
        if any(signatures):
            self._signature = sha256(repr(signatures).encode()).hexdigest()[:16]

        self._notes = notes
        self._failures = FailedRounds(self._state, self._notes, self._signature)
        return self._signature

    def begin_loop(self, facts: Readings) -> None:
        """Take the initial state, and restore `never_undo`. Only the first call has an effect.

        Args:
            facts: The facts about the run that the script has read so far.
        """
        if self._has_begun:
            return
        self._has_begun = True
        self._state.begin(facts)
        if self._has_never_undo:
            saved = self._notes.take(NEVER_UNDO)
            self._never_undone.begin(self._state.anchors)
            if saved is not None:
                self._never_undone.restore(saved)
                self._is_restored = True
        self._refuse_privacy_in_state()
        self._check_optimizers()  # the script may have added one since `comlad.join`

    def next_task(self) -> Message:
        """End the previous round, and return the device's next message once the state fits it."""
        self.end_body()
        message = self._communicator.receive()
        if message.event != "restore":
            return message

        snapshot = None
        if not message.fields["initial"]:
            snapshot = self._communicator.scatter([vector.tobytes() for vector in message.vectors])
        self._restore(snapshot)
        return self._communicator.receive()

    def begin_round(self, round: int, description: RunDescription) -> bool:
        """Return True if the state has been restored for this round.

        Raises:
            ComladError: The script must not train from this state.
        """
        if self._is_restored:
            self._check_origin(description)
        if positions := self._failures.begin_round(round):
            self._move_to(self._state.anchors.unpickled(positions))
        self._failures.require_progress(self._undone_counters)
        if self._is_restored:  # the script now renews all of its iterators
            self._never_undone.reload_loaders()

        is_restored = self._is_restored
        self._round = round
        self._is_in_body = True
        self._has_failed = False
        self._is_restored = False
        self._undone_counters = []
        return is_restored

    def end_body(self) -> None:
        """Save `never_undo`, and then send the snapshot that releases the latest update, if any."""
        was_in_body = self._is_in_body
        is_snapshot_due = self.is_snapshot_due
        self._is_in_body = False
        self.is_snapshot_due = False
        if not self._signature or not (was_in_body or is_snapshot_due):
            return

        self._save_never_undo()
        self._refuse_privacy_in_state()  # the loop may have set Opacus up
        if not trained_ids(self._all_anchors().values()) <= self._checked_ids:
            self._check_optimizers()  # the loop has unfrozen or added a tensor
        if is_snapshot_due:
            snapshot = self._state.capture(self._round, self._never_undone.saves)
            self._communicator.send("snapshot", *self._communicator.gather(snapshot))

    def round_failed(self, *, has_raised: bool = False) -> None:
        """Save the values that survive a failed round. Call this before the server is told."""
        if not self._signature:
            return
        assert self._round is not None
        self._has_failed = True
        self._save_never_undo()
        self._failures.add(self._round, has_raised=has_raised)

    def script_raised(self) -> None:
        """Treat an exception in the loop body as a failed round."""
        # The other ranks may not have raised, so they cannot be asked for their parts of a note.
        if not self._is_in_body or self._has_failed or self._communicator.size > 1:
            return
        with suppress(Exception):  # the script's own exception matters more
            self.round_failed(has_raised=True)

    def _restore(self, snapshot: bytes | None) -> None:
        anchors = self._state.anchors
        counters = find_counters(anchors) if self._has_failed else None
        self._state.restore(snapshot)
        if self._has_never_undo:
            self._never_undone.require_saves(self._state.never_undo_saves)
        self._is_restored = True

        if counters is not None:
            restored = find_counters(anchors)
            self._undone_counters = [
                path for path in counters | restored if restored.get(path) != counters.get(path)
            ]

    def _move_to(self, positions: dict[str, Any]) -> None:
        if positions:
            self._state.anchors.restore(positions, paths=positions)
            self._is_restored = True

    def _check_origin(self, description: RunDescription) -> None:
        saved = self._state.origin
        own = self._state.own_origin
        self._state.origin = self._accepted.continued(saved, own, description)
        if not self._has_compared_settings:
            self._has_compared_settings = True
            for warning in replaced_setting_warnings(saved, own):
                self._warn(warning)

    def _refuse_privacy_in_state(self) -> None:
        refuse_privacy_in(self._state.anchors, self._model, self._never_undone.anchors)

    def _check_optimizers(self) -> None:
        anchors = self._all_anchors()
        require_trained_in_model(anchors, self._model, self._keep_local)
        self._checked_ids = trained_ids(anchors.values())

    def _all_anchors(self) -> dict[str, Any]:
        return self._state.anchors.by_path | self._never_undone.anchors.by_path

    def _save_never_undo(self) -> None:
        if self._has_never_undo:
            self._notes.send(NEVER_UNDO, self._never_undone.capture())
