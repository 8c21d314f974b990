"""Keep a failed round from repeating forever.

A round *fails* if the script itself ends it without an update: it produces NaN, skips the round or
raises an exception. Undoing such a round completely would present the same batch again. Later
rounds therefore start from the *positions* that the random generators and data loaders in `state`
had at the failure.

This depends only on the script's own results, and not on timing. A round that is repeated after a
crash starts as it did the first time, so crashes change no bit. The exception is a round that has
raised twice, because a server that needs this device would repeat it forever.

comlad cannot tell whether a counter in `state` is a position. If failures go on while a counter is
undone each time, it stops the script and asks the user.
"""

import pickle
from contextlib import suppress
from typing import NamedTuple

import numpy as np

from comlad.errors import ComladError, ConfigError, join_names
from comlad_device.script._anchors import (
    Anchors,
    contents_of,
    is_array,
    is_data_loader,
    is_from_module,
    is_random_generator,
)
from comlad_device.script._settings import find_settings
from comlad_device.script._state import ScriptState
from comlad_device.script.notes import FAILED_ROUNDS, NoteSender

# A server returns at most to its older checkpoint, and by default writes one every 50 rounds.
_KEPT_FAILURES = 100
_MAX_FAILURES_WITH_COUNTER = 5


class _FailedRound(NamedTuple):
    signature: str  # of the state of all ranks
    start: int | None  # the round that has produced the state from which this round started
    round: int
    has_raised: bool
    applies_from: int  # the first round that starts from `positions`
    positions: bytes


class FailedRounds:
    """The recent failures of one process of a script. All ranks must call its methods.

    Args:
        state: The state of this process.
        notes: Saves the failures, so that a restarted script knows them.
        signature: The signature of the state of all ranks.
    """

    def __init__(self, state: ScriptState, notes: NoteSender, signature: str) -> None:
        self._state = state
        self._notes = notes
        self._signature = signature
        self._failures: list[_FailedRound] = []
        with suppress(ConfigError):  # an unusable note costs at most one more failure
            if saved := notes.take(FAILED_ROUNDS):
                failures = pickle.loads(saved)
                self._failures = [each for each in failures if each.signature == signature]

    @property
    def count(self) -> int:
        """The number of failures that have started from the current state."""
        return len(self._from_current_state())

    def add(self, round: int, *, has_raised: bool) -> None:
        """Record that the current round has failed."""
        anchors = self._state.anchors
        positions = {path: contents_of(anchors.by_path[path]) for path in _position_paths(anchors)}
        has_failed_before = any(each.round == round for each in self._from_current_state())
        failure = _FailedRound(
            signature=self._signature,
            start=self._state.round,
            round=round,
            has_raised=has_raised,
            applies_from=round if has_raised and has_failed_before else round + 1,
            positions=anchors.pickled(positions),
        )
        self._save([*self._failures, failure][-_KEPT_FAILURES:])

    def begin_round(self, round: int) -> bytes | None:
        """Forget the failures that the server repeats, and return the positions for this round."""
        remaining = [
            each
            for each in self._failures
            if each.round < round or (each.round == round and each.has_raised)
        ]
        if len(remaining) < len(self._failures):
            self._save(remaining)

        for failure in reversed(self._from_current_state()):
            if failure.applies_from <= round:
                return failure.positions
        return None

    def require_progress(self, undone_counters: list[str]) -> None:
        """Raise ComladError if the script has failed too often while these counters were undone."""
        if undone_counters and self.count >= _MAX_FAILURES_WITH_COUNTER:
            message = (
                f"{self.count} rounds in a row have ended without an update, and undoing each has "
                f"reset {join_names(undone_counters, max_count=3)}; move any value that selects "
                "the batch from state= to never_undo=, or select the batch with round.number or "
                "round.seed. If every batch gives NaN, lower the learning rate. If the script "
                "skips rounds on purpose, change no counter in these rounds"
            )
            raise ComladError(message, code="stopped")

    def _from_current_state(self) -> list[_FailedRound]:
        return [each for each in self._failures if each.start == self._state.round]

    def _save(self, failures: list[_FailedRound]) -> None:
        self._failures = failures
        self._notes.send(FAILED_ROUNDS, pickle.dumps(failures))


def find_counters(anchors: Anchors) -> dict[str, int | str]:
    """The integers and strings, such as file names, in a state that may be positions, by path."""
    skipped = set()
    counters = {}
    for path, anchor in anchors.by_path.items():
        if is_from_module(anchor, "torch.optim", "torch.amp"):
            skipped.add(path)
        elif is_array(anchor) and "int" in str(anchor.dtype) and np.prod(anchor.shape) == 1:
            counters[path] = anchor.item()

    settings = find_settings(anchors, skipped)
    return counters | {path: value for path, value in settings.items() if type(value) in (int, str)}


def _position_paths(anchors: Anchors) -> list[str]:
    return [
        path
        for path, anchor in anchors.by_path.items()
        if is_random_generator(anchor) or is_data_loader(anchor)
    ]
