"""Recognize a script that cannot recover from failed rounds, because each undo resets its remedy.

A script *backs off* if it lowers a number in its state when a round fails. A `GradScaler` does so
with its scale after an overflow. The undo restores the number, so the next round fails again.

The evidence is a number that several failed rounds in a row have lowered to the same value. Running
averages differ from round to round, and schedules also fall in the rounds that succeed.
"""

import math
from collections.abc import Mapping
from typing import Any, NamedTuple

import numpy as np

from comlad.errors import Notice
from comlad_device.script._anchors import Anchors, is_array, is_from_module
from comlad_device.script._settings import find_settings

# Two failures in a row can be two bad batches.
_MIN_FAILURES = 3


class _Backoff(NamedTuple):
    path: str
    restored: float
    lowered: float


class UndoneBackoffs:
    """Compares the numbers in a state before and after the undo of each failed round."""

    def __init__(self, anchors: Anchors) -> None:
        self._anchors = anchors
        self._streaks: dict[_Backoff, int] = {}  # the number of failures in a row with each

    def numbers(self) -> dict[str, float]:
        """The positive floats in the state by path, except in optimizers and their schedulers."""
        by_path = self._anchors.by_path
        optimizers = [path for path in by_path if is_from_module(by_path[path], "torch.optim")]
        values = find_settings(self._anchors, skipped=optimizers)
        for path, anchor in by_path.items():
            if is_array(anchor) and np.prod(anchor.shape) == 1:
                values[path] = anchor.item()
        return {
            path: value
            for path, value in values.items()
            if isinstance(value, float) and 0 < value < math.inf
        }

    def add_undo(self, failed: Mapping[str, float], initial: Mapping[str, Any]) -> list[Notice]:
        """Note that a failed round has been undone. Warn once for each series of failures.

        Args:
            failed: The result of `numbers` before the undo.
            initial: The plain values with which the state has begun, by path.
        """
        streaks = {}
        for path, restored in self.numbers().items():
            lowered = failed.get(path, restored)
            first = initial.get(path)
            falls_anyway = isinstance(first, float) and restored < first
            if lowered < restored and (not falls_anyway or self._is_in_scaler(path)):
                backoff = _Backoff(path, restored, lowered)
                streaks[backoff] = self._streaks.get(backoff, 0) + 1
        self._streaks = streaks
        return [_describe(backoff) for backoff in streaks if streaks[backoff] == _MIN_FAILURES]

    def reset(self) -> None:
        """End the series of failures."""
        self._streaks = {}

    def _is_in_scaler(self, path: str) -> bool:
        """A `GradScaler` lowers its scale only after an overflow, even if the round succeeds."""
        return any(
            path.startswith(parent) and is_from_module(anchor, "torch.amp")
            for parent, anchor in self._anchors.by_path.items()
        )


def _describe(backoff: _Backoff) -> Notice:
    """Describe a backoff that is undone in every round.

    Warns:
        undo-resets-backoff: Undoing each failed round resets a value that the script has lowered to
            recover, such as a loss scale.
            Fix: Move that entry from `state=` to `never_undo=`.
    """
    return Notice(
        "undo-resets-backoff",
        f"{_MIN_FAILURES} rounds in a row have ended without an update. Each has lowered "
        f"{backoff.path} to {backoff.lowered:g}, but undoing the round has reset it to "
        f"{backoff.restored:g}, so the script cannot back off; move that entry from state= to "
        "never_undo=. If the rounds still fail, check the data, the learning rate and the "
        "server's defense",
    )
