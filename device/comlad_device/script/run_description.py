"""The facts about a run that a script can read, and the rule that keeps them current.

A resumed run may have a different number of rounds, a different number of devices, or different
[script] settings. The device sends the current facts with every round. However, a script may have
built something from an old value, such as an optimizer or a schedule. Each read is therefore
recorded, and an update is sent only if the script last saw the current value of every fact that it
has ever read. Code before the loop cannot run again, so a change of a fact that it has read needs a
fresh script. `_settings.py` decides whether that script may continue from its saved state.
"""

import json
from ast import literal_eval
from collections.abc import Iterator, Mapping
from copy import deepcopy
from dataclasses import dataclass, field
from difflib import get_close_matches
from typing import Any

# Maps the name of a fact, as a script writes it, to its value as text. Text distinguishes 1 from
# 1.0 and from true, and is immutable.
Readings = dict[str, str]

_CONFIG_KEYS = "the list of keys in run.config"
_UNSET = "unset"
_EXPERIMENT_KEYS = {"run.rounds": "rounds", "run.device_count": "devices.count"}


@dataclass(frozen=True, slots=True)
class RunDescription:
    """The server's description of its run. Only the id is the same after every resume."""

    id: str
    name: str
    rounds: int
    device_count: int
    config: dict[str, Any] = field(default_factory=dict)

    def readings(self) -> Readings:
        """The facts that can affect training. The name is only a label."""
        values = {
            "run.rounds": self.rounds,
            "run.device_count": self.device_count,
            _CONFIG_KEYS: sorted(self.config),
        }
        for key, value in self.config.items():
            values[_setting_name(key)] = value
        return {name: json.dumps(value) for name, value in values.items()}

    def changes_since(self, seen: Readings) -> dict[str, str]:
        """Map the name of each fact that no longer has the value in `seen` to a description."""
        current = self.readings()
        changes = {}
        for name, old in seen.items():
            new = current.get(name, _UNSET)
            if new != old:
                changes[name] = f"{name} has changed from {old[:60]} to {new[:60]}"
        return changes

    def changes_by_experiment_key(self, seen: Readings) -> dict[str, str]:
        """Like `changes_since`, but with keys such as "script.rate" instead of names."""
        values = dict(seen)
        if _CONFIG_KEYS in values:  # a script that has listed the keys has seen which are unset
            listed = json.loads(values.pop(_CONFIG_KEYS))
            for key in self.config:
                if key not in listed:
                    values[_setting_name(key)] = _UNSET
        return {_experiment_key(name): text for name, text in self.changes_since(values).items()}


class FactReader:
    """Gives a script the current facts, and records the values that it has seen.

    Attributes:
        description: The current facts. Reading them directly is not recorded.
        seen: The value that the script saw when it last read each fact.
        seen_before_loop: The values that it saw before its first round.
    """

    def __init__(self, description: RunDescription) -> None:
        self.description = description
        self.seen: Readings = {}
        self.seen_before_loop: Readings = {}
        self._current = description.readings()
        self._is_in_loop = False

    def read(self, name: str) -> RunDescription:
        """Record that the script reads a fact, and return the current facts."""
        self.seen[name] = self._current.get(name, _UNSET)
        if not self._is_in_loop:
            self.seen_before_loop[name] = self.seen[name]
        return self.description

    def update(self, description: RunDescription) -> None:
        """Begin a round with these facts."""
        self._is_in_loop = True
        self.description = description
        self._current = description.readings()

    @property
    def needs_fresh_script(self) -> bool:
        """True if a fact that the script read before its loop has changed."""
        return bool(self.description.changes_since(self.seen_before_loop))

    def outdated_reason(self) -> str | None:
        """Explain why the script must not send its update; None if it may."""
        changes = self.description.changes_since(self.seen)
        changes |= self.description.changes_since(self.seen_before_loop)
        if not changes:
            return None
        return (
            f"{', and '.join(changes.values())}, but the script has used the old value; start the "
            "script again, or read the value only inside the loop, in every round"
        )


class RunConfig(Mapping[str, Any]):
    """The experiment's [script] table: a read-only mapping that always has the current values.

    A nested table or array is returned as a new dict or list.
    """

    def __init__(self, reader: FactReader) -> None:
        self._reader = reader

    def __getitem__(self, key: str) -> Any:
        config = self._reader.read(_setting_name(key)).config
        if key not in config:
            raise KeyError(_describe_missing(key, config))
        return deepcopy(config[key])

    def __iter__(self) -> Iterator[str]:
        return iter(self._reader.read(_CONFIG_KEYS).config)

    def __len__(self) -> int:
        return len(self._reader.read(_CONFIG_KEYS).config)

    def __repr__(self) -> str:
        return repr(self._reader.description.config)  # printing the settings is not a read


def _setting_name(key: str) -> str:
    return f"run.config[{key!r}]"


def is_experiment_key(key: object) -> bool:
    """Return True for the key that a fact has in the experiment file."""
    return key in _EXPERIMENT_KEYS.values() or str(key).startswith("script.")


def _experiment_key(name: str) -> str:
    if name in _EXPERIMENT_KEYS:
        return _EXPERIMENT_KEYS[name]
    (key,) = literal_eval(name.removeprefix("run.config"))
    return f"script.{key}"


def _describe_missing(key: str, config: Mapping[str, Any]) -> str:
    problem = f"run.config has no key {key!r}"
    similar = get_close_matches(str(key), config, n=1)
    if similar:
        problem += f" (did you mean {similar[0]!r}?)"
    fix = f"add it to [script] in the server's experiment, or use run.config.get({key!r}, DEFAULT)"
    return f"{problem}; {fix}"
