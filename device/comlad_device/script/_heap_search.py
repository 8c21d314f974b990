"""Search the heap of a training script for objects that it never passes to comlad.

Two mistakes in a script change its training without raising any error:

- An optimizer or scheduler is missing from `state`, so a restart resets it; see `_unsaved.py`.
- An iterator over restored data keeps its position, and skips batches; see `_references.py`.

In both cases, nothing that comlad receives refers to the object, so only the garbage collector can
find it. A search visits every object of the process, which is too slow for every round. Its results
are only reported, and never change the training.
"""

import gc
from collections.abc import Mapping
from typing import Any


def find_instances(types: tuple[type, ...]) -> list[Any]:
    """All objects of these types in this process."""
    # `isinstance` would wake lazy proxies.
    return [value for value in gc.get_objects() if issubclass(type(value), types)]


def find_iterators(values: Mapping[str, object]) -> list[tuple[str, Any]]:
    """The iterators and generators that refer to any of these values, as pairs (key, iterator)."""
    if not values:
        return []

    keys = {id(value): key for key, value in values.items()}
    iterators = []
    for referrer in gc.get_referrers(*values.values()):
        if not hasattr(type(referrer), "__next__"):
            continue
        for referent in gc.get_referents(referrer):
            if id(referent) in keys:
                iterators.append((keys[id(referent)], referrer))
    return iterators


def is_inside_sequence(generator: Any) -> bool:
    """Return True for a generator that is suspended in the middle of a sequence."""
    if generator is None or not generator.gi_suspended:
        return False
    return any(hasattr(type(value), "__length_hint__") for value in gc.get_referents(generator))
