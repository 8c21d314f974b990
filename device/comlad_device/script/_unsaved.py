"""Find the PyTorch optimizers and schedulers that a script keeps, but has not put in `state`.

`comlad check` notices forgotten state of any kind by restarting the script. This search adds the
names of the usual causes. It also finds a scheduler that acts only after the checked rounds.
"""

import sys
from collections.abc import Iterable, Mapping
from typing import Any
from weakref import WeakKeyDictionary

from comlad.arrays.tensors import is_torch
from comlad_device.script._guards import fingerprint
from comlad_device.script._heap_search import find_instances

# How deeply the search follows containers and wrappers in `state`.
_MAX_DEPTH = 6


class UnsavedObjects:
    """Compares the ends of a script's first two rounds. Searching all objects is too slow for more.

    Args:
        state: The argument of `comlad.join`.
    """

    def __init__(self, state: Any) -> None:
        self._state = state
        self._finished_rounds = 0
        self._first_progress: WeakKeyDictionary[Any, object] = WeakKeyDictionary()

    def after_round(self) -> list[str]:
        """Return the class names of the unsaved objects that outlive a round and keep changing."""
        self._finished_rounds += 1
        if "torch" not in sys.modules or self._finished_rounds > 2:
            return []

        if self._finished_rounds == 1:
            optim = sys.modules["torch"].optim
            types = (optim.Optimizer, optim.lr_scheduler.LRScheduler)
            for candidate in find_instances(types):
                self._first_progress[candidate] = _progress_of(candidate)
            return []

        saved_ids = _reachable_ids(self._state, _MAX_DEPTH)
        names = set()
        for candidate, progress in self._first_progress.items():
            if id(candidate) not in saved_ids and _progress_of(candidate) != progress:
                names.add(type(candidate).__name__)
        return sorted(names)


def _progress_of(candidate: Any) -> object:
    """A value that changes with every step of a scheduler, or of an optimizer that has state."""
    if _is_scheduler(candidate):
        return getattr(candidate, "last_epoch", None)

    for parameter_state in getattr(candidate, "state", {}).values():
        if isinstance(parameter_state, Mapping) and parameter_state:
            return [fingerprint(value) for value in parameter_state.values() if is_torch(value)]
    return None


def _is_scheduler(value: Any) -> bool:
    return isinstance(value, sys.modules["torch"].optim.lr_scheduler.LRScheduler)


def _reachable_ids(value: Any, depth: int) -> set[int]:
    """The ids of a value and of the objects that are probably saved with it."""
    ids = {id(value)}
    if depth > 0:
        for part in _parts_of(value):
            ids |= _reachable_ids(part, depth - 1)
    return ids


def _parts_of(value: Any) -> Iterable[Any]:
    if isinstance(value, Mapping):
        return value.values()
    if isinstance(value, list | tuple):
        return value
    if not hasattr(value, "state_dict"):
        return ()

    attributes = dict(getattr(value, "__dict__", {}))
    if _is_scheduler(value):  # its `state_dict` omits its optimizer
        attributes.pop("optimizer", None)
    return attributes.values()
