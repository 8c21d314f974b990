"""Refuse a restored state that may contain the old value of a changed fact.

A script may copy a fact into its state before the loop, such as a learning rate into its optimizer.
If the run resumes with a different value, the saved state still reflects the old one, and only the
script knows how. Each snapshot therefore records its *origin*: the facts that the script read
before its loop, and its *settings*, which are the plain values in its state when the loop started.

If one of these facts has changed, the script must name it in `accept_changes`. The settings only
serve to tell the user which new values the restored state replaces.
"""

import json
from collections.abc import Collection, Iterator, Mapping
from typing import Any, NamedTuple

from comlad.errors import ComladError, ConfigError, Notice
from comlad_device.script._anchors import (
    HARDWARE_SETTING,
    Anchors,
    contents_of,
    has_state_dict,
    is_data_loader,
    is_object,
)
from comlad_device.script.run_description import Readings, RunDescription, is_experiment_key


class Origin(NamedTuple):
    """The values with which a state began."""

    facts: Readings
    settings: dict[str, Any]  # by path, such as "state['optimizer']['param_groups'][0]['lr']"


class AcceptedChanges:
    """The argument `accept_changes` of `comlad.join`.

    Raises:
        ConfigError: A name is not the key of a fact in the experiment.
    """

    def __init__(self, keys: Collection[str]) -> None:
        for key in keys:
            if not is_experiment_key(key):
                message = (
                    f"accept_changes contains {key!r}; name each value as the experiment does: "
                    '"rounds", "devices.count", or "script.KEY" for run.config["KEY"]'
                )
                raise ConfigError(message, key="accept_changes", code="unknown-name")
        self._keys = keys

    def continued(self, saved: Origin, own: Origin, description: RunDescription) -> Origin:
        """Return the origin with which a restored state continues.

        Args:
            saved: The origin of the restored state.
            own: The origin of this process's initial state.
            description: The current facts about the run.

        Raises:
            ComladError: A fact has changed since `saved`, and the script has not accepted that.
        """
        changes = description.changes_by_experiment_key(saved.facts)
        refused = {key: text for key, text in changes.items() if key not in self._keys}
        if refused:
            message = (
                f"{', and '.join(refused.values())}, but the script read the old value before its "
                "loop, so its saved state may depend on it; resume with the old value, or add "
                f"accept_changes={json.dumps(list(refused))} to comlad.join. A restored optimizer "
                "or scheduler keeps its old schedule, so replace any scheduler.step() that depends "
                "on the value with a rate that the loop computes from round.number"
            )
            raise ComladError(message, code="mismatch")

        outdated = description.changes_since(saved.facts)
        unchanged = {name: value for name, value in saved.facts.items() if name not in outdated}
        return Origin(unchanged | own.facts, own.settings if changes else saved.settings)


def replaced_setting_warnings(saved: Origin, own: Origin) -> list[Notice]:
    """Name the settings of this process that a restored state has replaced.

    Warns:
        setting-replaced-by-state: You have changed a setting in the script, such as a learning
            rate, but the restored state overwrites it.
            Fix: Set the value inside the training loop.
    """
    replaced = [path for path, new in own.settings.items() if saved.settings.get(path, new) != new]
    return [
        Notice(
            "setting-replaced-by-state",
            f"the script now sets {path} to {own.settings[path]} instead of "
            f"{saved.settings[path]}, but the restored state replaces this value; to change it "
            "during a run, set it inside the loop",
        )
        for path in replaced
    ]


def find_settings(anchors: Anchors, skipped: Collection[str] = ()) -> dict[str, Any]:
    """The plain values in a state by path, except in generators, loaders and `skipped` anchors."""
    anchor_ids = {id(anchor) for anchor in anchors.by_path.values()}

    def visit(path: str, container: Any) -> Iterator[tuple[str, Any]]:
        if not isinstance(container, Mapping | list | tuple):
            return
        keys = container if isinstance(container, Mapping) else range(len(container))
        for key in keys:
            child = container[key]
            if _is_setting(child) and key != HARDWARE_SETTING:
                yield f"{path}[{key!r}]", child
            elif id(child) not in anchor_ids:
                yield from visit(f"{path}[{key!r}]", child)

    settings: dict[str, Any] = {}
    for path, anchor in anchors.by_path.items():
        if path in skipped or is_data_loader(anchor):  # a loader may draw a seed at each start
            continue
        is_container = isinstance(anchor, Mapping | list) and not is_object(anchor)
        if is_container or has_state_dict(anchor):
            settings.update(visit(path, contents_of(anchor)))
    return settings


def _is_setting(value: Any) -> bool:
    """Return True for a number other than NaN, a string, or a tuple of these, such as `betas`."""
    if isinstance(value, tuple):
        return all(map(_is_setting, value))
    return isinstance(value, int | float | str) and value == value  # noqa: PLR0124  # not NaN
