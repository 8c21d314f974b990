"""Build errors for unknown keys, kinds and options that suggest the name that comlad uses.

An *alias* is another library's name for a setting or component. Aliases are never accepted, but
aliases.toml lists them so that an error can give the equivalent settings, or name the difference.
"""

import re
import sys
from argparse import PARSER, Action, ArgumentParser
from collections.abc import Collection, Iterable, Mapping, Sequence
from difflib import get_close_matches
from functools import cache
from pathlib import Path
from typing import Any, NoReturn

from comlad.config.removed import REMOVED
from comlad.config.toml import read_toml
from comlad.errors import ConfigError, brief, shortened

# A row of aliases.toml, whose header describes the keys.
_Alias = Mapping[str, Any]


# An error must not suggest a similar key for these names, because it would provide no privacy.
_PRIVACY_KEYS = ("privacy", "dp", "differential_privacy", "target_epsilon", "noise_multiplier")
_PRIVACY_BUDGET_KEYS = ("epsilon", "delta", "eps")  # inside a table, they have other meanings
_PRIVACY_ADVICE = (
    "comlad has no built-in differential privacy. Train with a script that uses Opacus, and pass "
    "its privacy accountant to comlad.join in never_undo (see docs/guides/federation.md)"
)


def refuse_removed(category: str, name: str, *, key: str) -> None:
    """Raise ConfigError if `name` is in `REMOVED`, in a place where any other name is allowed."""
    if advice := REMOVED.get((category, name)):
        raise _removal_error(category, name, advice, key=key)


def _removal_error(category: str, name: str, advice: str, *, key: str) -> ConfigError:
    return ConfigError(f"the {category} {name!r} was removed; {advice}", key=key, code="removed")


def unknown_name_error(
    category: str,
    name: str,
    known: Iterable[str],
    table: str = "",
    *,
    key: str = "",
) -> ConfigError:
    """Build the error for an unknown name, with a suggestion.

    The code of the error is "renamed" if the name is an alias, or differs from a known name only in
    case, separators or British spelling. It is "removed" if the name is in `REMOVED`, or asks for
    differential privacy. Otherwise the code is "unknown-name".

    Args:
        category: "key", "option", "command", "family", or a type of component such as "aggregator".
        name: The name that the user wrote.
        known: The names that are valid in its place.
        table: The table that contains an unknown key.
        key: The key of the error. It defaults to the unknown key or option, or else to "kind".
    """
    key = key or (name if category in ("key", "option") else "kind")
    full_name = f"{table}.{name}" if table else name
    if replacement := REMOVED.get((category, full_name)):
        return _removal_error(category, name, replacement, key=key)

    names = sorted(known)
    normalized = _normalized(name)
    advice = _advice_by_alias(category, name, known=names, table=table)
    spellings = {_normalized(known_name): known_name for known_name in names}
    for spelling, known_name in spellings.items():
        # An alias such as "MultiKrum" differs from its kind in more than the spelling.
        is_alias_of_kind = category not in ("key", "option") and spelling in advice
        if not is_alias_of_kind:
            advice[spelling] = f"use {known_name!r}"

    problem = f"unknown {category} {brief(name)}"
    if normalized in advice:
        return ConfigError(f"{problem}; {advice[normalized]}", key=key, code="renamed")
    if normalized in _privacy_names(category, table):
        return ConfigError(f"{problem}; {_PRIVACY_ADVICE}", key=key, code="removed")

    choices = ", ".join(names)
    if closest := get_close_matches(normalized, spellings, n=1):
        hint = f"did you mean {spellings[closest[0]]!r}? Choose from {choices}"
    else:
        hint = f"choose from {choices}" if names else "there are none"
    return ConfigError(f"{problem}; {hint}", key=key, code="unknown-name")


class OptionParser(ArgumentParser):
    """An ArgumentParser that suggests a replacement for an unknown option or command."""

    def parse_known_args(self, args: Iterable[str] | None = None, namespace: Any = None) -> Any:
        args = sys.argv[1:] if args is None else list(args)
        known = [name for name in self._option_string_actions if name.startswith("--")]

        # Look for unknown options first, because argparse would report a missing option instead.
        for word in args:
            is_subcommand = self._subparsers is not None and not word.startswith("-")
            if word == "--" or is_subcommand:
                break  # the parser of the subcommand checks the rest
            option, _, _ = word.partition("=")
            is_known = any(name.startswith(option) for name in known)  # it may be abbreviated
            if re.fullmatch(r"--\S+", option) and not is_known:
                if ("option", f"{self.prog} {option}") in REMOVED:  # only from this command
                    option = f"{self.prog} {option}"
                self.error(str(unknown_name_error("option", option, known)))
        return super().parse_known_args(args, namespace)

    def error(self, message: str) -> NoReturn:
        super().error(shortened(message))

    def _check_value(self, action: Action, value: Any) -> None:
        """Override argparse's check of `choices`, to suggest a name for an unknown subcommand."""
        commands = action.choices or ()
        if action.nargs == PARSER and value not in commands:
            self.error(str(unknown_name_error("command", value, commands)))
        super()._check_value(action, value)


def _normalized(name: str) -> str:
    """Remove case, separators, British spelling and prefixes such as "num_" from a name."""
    count_prefix = r"^-*(number.?of|num|nb?[-_])"
    separator = r"[-_. ]"
    name = re.sub(f"{count_prefix}|{separator}", "", name.lower())
    name = re.sub(r"is(?=e|ation)", "iz", name)  # standardise
    name = name.replace("our", "or")  # neighbour
    return name.replace("tred", "tered")  # centred


def _privacy_names(category: str, table: str) -> list[str]:
    """The normalized names that ask for differential privacy at the place of the error."""
    if category not in ("key", "option"):
        return []
    names = _PRIVACY_KEYS if table else (*_PRIVACY_KEYS, *_PRIVACY_BUDGET_KEYS)
    return [_normalized(name) for name in names]


def _advice_by_alias(
    category: str, name: str, known: Collection[str], table: str
) -> dict[str, str]:
    """Map each normalized alias to the advice that ends its error message.

    `unknown_name_error` documents the arguments.
    """
    aliases = _read_aliases()
    advice: dict[str, str] = {}
    if category in ("key", "option"):
        advice = _key_advice(aliases["key"], name=name, known=known, table=table)
    if category == "key":
        return advice

    for alias in aliases.get(category, ()):
        replacements = [new for new in alias.get("new", ()) if new in known]
        if "set" in alias:
            hint = f"set {alias['set']}{_note_suffix(alias)}"
        elif replacements:
            hint = f"use {replacements[0]!r}{_note_suffix(alias)}"
        else:
            continue
        for old in alias["old"]:
            advice[_normalized(old)] = hint
    return advice


def _key_advice(
    aliases: Sequence[_Alias], *, name: str, known: Collection[str], table: str
) -> dict[str, str]:
    """Map each normalized alias of an experiment key to the advice that ends its error message.

    A replacement that is valid at the place of the error takes precedence over a replacement in a
    different table. `unknown_name_error` documents the keyword arguments.
    """
    advice: dict[str, str] = {}
    for alias in aliases:
        target = alias["new"][0]
        target_table, _, target_key = target.rpartition(".")
        old_names = [_normalized(old) for old in alias["old"]]
        # The replacement itself counts as an alias, so that its other spellings get advice too. An
        # exact match is left to `read_experiment`, which names the table in which the key belongs.
        if target_key not in (name, "kind"):
            old_names.append(_normalized(target_key))

        local_keys = [key for key in _keys_for(table, alias["new"]) if key in known]
        is_same_table = table != "" and target_table == table
        # An alias with the flag "here" gives advice only where its replacement is valid.
        points_elsewhere = not alias.get("here") and not is_same_table
        for old in old_names:
            if local_keys:
                advice[old] = f"use {local_keys[0]!r}{_note_suffix(alias)}"
            elif points_elsewhere:
                text = f"did you mean the experiment key {target}{_note_suffix(alias)}?"
                advice.setdefault(old, text)
    return advice


@cache
def _read_aliases() -> dict[str, list[_Alias]]:
    return read_toml(Path(__file__).with_name("aliases.toml"))


def _keys_for(table: str, dotted: Sequence[str]) -> list[str]:
    """Select the dotted keys that may belong in `table`, and return them without their tables.

    If `table` is empty, all keys are selected.
    """
    keys = []
    for dotted_key in dotted:
        key_table, _, key = dotted_key.rpartition(".")
        if not key_table or not table or key_table == table:
            keys.append(key)
    return keys


def _note_suffix(alias: _Alias) -> str:
    return f" ({alias['note']})" if "note" in alias else ""
