"""Keep a restored state from undoing a change of [script] or of the number of rounds.

A script may copy a fact into its state before the loop, such as a learning rate into its optimizer.
If the run resumes with a different value, the saved state still contains the old one. Each snapshot
therefore records its *origin*: the facts that the script read before its loop, and its *settings*,
which are the plain values in its state when the loop started.

If a fact and a setting both differ from the origin, these rules apply:

- If training has left the setting unchanged, it gets the new value.
- Otherwise, as with a decayed learning rate, only the script can know the right value. It must read
  the changed facts inside its loop, or its update is refused.
"""

import logging
from collections.abc import Collection, Iterator, Mapping, MutableMapping
from typing import Any, NamedTuple

from comlad.errors import ComladError, Notice, join_names, log_notice
from comlad_device.script._facts import FactReader, Readings

logger = logging.getLogger("comlad")


class Origin(NamedTuple):
    """The values with which a state began."""

    facts: Readings
    settings: dict[str, Any]  # by path, such as "state['optimizer']['param_groups'][0]['lr']"


class Slot(NamedTuple):
    """The place of a setting in a dict or a list."""

    container: Any
    key: Any

    @property
    def value(self) -> Any:
        return self.container[self.key]


class Conflict(NamedTuple):
    """Changed facts, and the paths of the restored settings that may contain their old values."""

    facts: list[str]
    paths: list[str]

    def check(self, reader: FactReader) -> None:
        """Raise ComladError unless the script has read each of the facts inside its loop."""
        unread = [name for name in self.facts if not reader.has_read_in_loop(name)]
        if unread:
            problem = (
                f"{join_names(unread)} has changed, but the restored {join_names(self.paths)} "
                "was computed from the old value"
            )
            fix = (
                "apply the value inside the loop, resume with the old value, or begin a new run "
                "with --start-from"
            )
            raise ComladError(f"{problem}; {fix}", code="mismatch")


def find_slots(path: str, contents: Any, skipped_ids: Collection[int]) -> dict[str, Slot]:
    """The settings in nested containers by path, except in the objects with these ids."""

    def visit(path: str, container: Any) -> Iterator[tuple[str, Slot]]:
        if not isinstance(container, Mapping | list | tuple):
            return
        is_writable = isinstance(container, MutableMapping | list)
        keys = container if isinstance(container, Mapping) else range(len(container))
        for key in keys:
            child = container[key]
            if is_writable and _is_setting(child):
                yield f"{path}[{key!r}]", Slot(container, key)
            elif id(child) not in skipped_ids:
                yield from visit(f"{path}[{key!r}]", child)

    return dict(visit(path, contents))


def reconcile(
    saved: Origin, own: Origin, slots: Mapping[str, Slot]
) -> tuple[Origin, Conflict | None]:
    """Write this script's new settings into a snapshot that is about to be restored.

    Args:
        saved: The origin of the snapshot.
        own: The origin of this script's state.
        slots: The settings in the snapshot.

    Returns:
        The origin of the restored state, and the settings that could not be changed, if any.
    """
    changed_facts = [name for name, new in own.facts.items() if saved.facts.get(name, new) != new]
    changed = {
        path: new for path, new in own.settings.items() if saved.settings.get(path, new) != new
    }
    if not changed_facts:  # the script was edited, or its initial state is random
        for path, new in changed.items():
            notice = Notice(
                "setting-replaced-by-state",
                f"comlad: the script now sets {path} to {new} instead of {saved.settings[path]}, "
                "but the restored state replaces this value; to change it during a run, set it "
                "inside the loop",
            )
            log_notice(logger, notice)
        return Origin(own.facts, saved.settings), None

    conflicting_paths = []
    for path, new in changed.items():
        old = saved.settings[path]
        if path in slots and slots[path].value == old:
            container, key = slots[path]
            container[key] = new
            notice = Notice(
                "restored-setting-changed",
                f"comlad: changing the restored {path} from {old} to {new}",
            )
            log_notice(logger, notice)
        else:
            conflicting_paths.append(path)
    return own, Conflict(changed_facts, conflicting_paths) if conflicting_paths else None


def _is_setting(value: Any) -> bool:
    """Return True for a number other than NaN, a string, or a tuple of these, such as `betas`."""
    if isinstance(value, tuple):
        return all(map(_is_setting, value))
    return isinstance(value, int | float | str) and value == value  # noqa: PLR0124  # not NaN
