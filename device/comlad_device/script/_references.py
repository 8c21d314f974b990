"""Notice a script that still uses a reference from before its state was restored.

An anchor keeps its identity, but `load_state_dict` may replace the objects inside it. An iterator
over an anchor also has a position, which is not part of the state. Such references are collected
during a restoration, and judged at the end of the next round. A script that has renewed them, or
no longer uses them, passes. Rounds without a restoration cost nothing.
"""

import weakref
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from inspect import isgenerator
from operator import length_hint
from typing import Any

from comlad.arrays.tensors import is_torch
from comlad.arrays.torch_internals import yielded_batches
from comlad.errors import ComladError, Notice
from comlad_device.script._anchors import Anchors, has_state_dict, is_data_loader, is_writable_array
from comlad_device.script._heap_search import find_iterators, is_inside_sequence

# How deeply the search follows the attributes of an object. A wrapped optimizer needs four levels.
_MAX_DEPTH = 4
# Finding the iterators over an anchor searches all objects, which is too slow for every undo. Two
# searches find those that are created before the loop, and those that are created in its rounds.
_MAX_SEARCHES = 2


class StaleReferences:
    """Watches the references into the state of one process of a script.

    Args:
        anchors: The values that may be restored.
        searches: The number of restorations that also look for iterators over plain anchors.
    """

    def __init__(self, anchors: Anchors, searches: int = _MAX_SEARCHES) -> None:
        self._anchors = anchors
        self._searches_left = searches
        self._has_searched = False  # for the next round
        self._warned: set[str] = set()
        # Each entry begins with the path of an anchor.
        self._replaced_iterators: list[tuple[str, Any, object]] = []  # with their positions
        # Replaced iterators that a round has not used. They are watched for as long as they live.
        self._idle_iterators = weakref.WeakKeyDictionary[Any, tuple[str, object]]()
        self._replaced_containers: list[tuple[str, Any, Any]] = []  # with copies
        self._replaced_arrays: list[tuple[str, weakref.ref[Any]]] = []
        self._iterators: list[tuple[str, Any, object]] = []  # over an anchor, with their positions
        self._generators: list[tuple[str, weakref.ref[Any]]] = []

    @contextmanager
    def restoring(self) -> Iterator[None]:
        """Collect the references that a restoration inside the block makes stale."""
        objects = {
            path: anchor for path, anchor in self._anchors.by_path.items() if has_state_dict(anchor)
        }
        anchor_ids = {id(anchor) for anchor in self._anchors.by_path.values()}
        parts_before = {path: _parts_of(anchor, anchor_ids) for path, anchor in objects.items()}
        yield

        kept_ids: set[int] = set()
        for anchor in objects.values():
            kept_ids.update(_parts_of(anchor, anchor_ids))
        for path, parts in parts_before.items():
            for part_id, part in parts.items():
                if part_id not in kept_ids:
                    self._watch_replaced(path, part)
        if self._searches_left and not self._has_searched:
            self._has_searched = True
            self._searches_left -= 1
            self._find_iterators()

    def end_round(self) -> list[Notice]:
        """Warn, once for each anchor, about the stale references that the script may have used.

        Raises:
            ComladError: The script has drawn from the old iterator of a restored object.
        """
        self._require_renewed_iterators()

        aliased = {path for path, array in self._replaced_arrays if array() is not None}
        aliased.update(path for path, old, copy in self._replaced_containers if old != copy)
        iterated = {path for path, generator in self._generators if is_inside_sequence(generator())}
        iterated.update(
            path for path, each, start in self._iterators if _position_of(each) != start
        )
        self._has_searched = False
        self._replaced_containers = []
        self._replaced_arrays = []
        self._iterators = []
        self._generators = []

        warnings = [_alias_warning(path) for path in sorted(aliased - self._warned)]
        warnings += [_iterator_warning(path) for path in sorted(iterated - self._warned)]
        self._warned |= aliased | iterated
        return warnings

    def _require_renewed_iterators(self) -> None:
        watched = self._replaced_iterators
        self._replaced_iterators = []
        for iterator, (path, position) in self._idle_iterators.items():
            watched.append((path, iterator, position))

        for path, iterator, position in watched:
            if _position_of(iterator) != position:
                raise ComladError(_describe_old_iterator(path), code="mismatch")
            with suppress(TypeError):  # built-in iterators do not support weak references
                self._idle_iterators[iterator] = (path, position)

    def _watch_replaced(self, path: str, part: Any) -> None:
        if hasattr(part, "__next__"):
            self._replaced_iterators.append((path, part, _position_of(part)))
        elif is_data_loader(self._anchors.by_path[path]):
            return  # its iterators share the other parts
        elif is_writable_array(part):
            self._replaced_arrays.append((path, weakref.ref(part)))
        elif isinstance(part, dict | list):
            values = part.values() if isinstance(part, dict) else part
            if all(isinstance(value, int | float | str) for value in values):
                self._replaced_containers.append((path, part, part.copy()))

    def _find_iterators(self) -> None:
        anchors = {
            path: anchor
            for path, anchor in self._anchors.by_path.items()
            if not has_state_dict(anchor) and not isinstance(anchor, Mapping)
        }
        for path, iterator in find_iterators(anchors):
            if isgenerator(iterator):
                self._generators.append((path, weakref.ref(iterator)))
            else:
                self._iterators.append((path, iterator, _position_of(iterator)))


def _parts_of(anchor: Any, anchor_ids: set[int]) -> dict[int, Any]:
    """The values in an object's attributes, containers and wrappers by id, except for anchors."""
    parts: dict[int, Any] = {}
    level = [anchor]
    for _ in range(_MAX_DEPTH):
        children: list[Any] = []
        for value in level:
            if isinstance(value, dict):
                children += value.values()
            elif isinstance(value, list | tuple):
                children += value
            elif has_state_dict(value) and not is_torch(value):
                children += getattr(value, "__dict__", {}).values()
        known_ids = anchor_ids | parts.keys()
        unseen = {id(child): child for child in children if id(child) not in known_ids}
        parts |= unseen
        level = list(unseen.values())
    return parts


def _position_of(iterator: Any) -> object:
    """A value that changes when PyTorch's iterators, or those over a sequence, advance."""
    return yielded_batches(iterator), length_hint(iterator)


def _describe_old_iterator(path: str) -> str:
    return (
        f"{path} was restored, but the script still draws from an iterator that it created "
        "earlier, which would repeat or skip batches; renew the iterator at the start of the loop "
        "body, as in `if round.restored: batches = iter(loader)`"
    )


def _alias_warning(path: str) -> Notice:
    """Describe a reference to a replaced value.

    Warns:
        stale-reference-into-state: The script still refers to a value that was replaced when its
            state was restored.
            Fix: Fetch the value from the state in every round, or whenever `round.restored` is
            true.
    """
    return Notice(
        "stale-reference-into-state",
        f"restoring {path} replaced its values, but the script still holds a reference to an old "
        "value; fetch the value from the state in every round, or whenever round.restored is true",
    )


def _iterator_warning(path: str) -> Notice:
    """Describe an iterator whose position was not restored.

    Warns:
        iterator-over-restored-state: An object in `state=` was restored, but the script's iterator
            over it was not, so batches may be repeated or skipped.
            Fix: Create the iterator in every round, or keep its position in `state=` and recreate
            it when `round.restored` is true.
    """
    return Notice(
        "iterator-over-restored-state",
        f"{path} was restored, but the position of the script's iterator over it is not part of "
        "the state, so batches may be repeated or skipped; create the iterator in every round, or "
        "keep its position in state= and create it again when round.restored is true",
    )
