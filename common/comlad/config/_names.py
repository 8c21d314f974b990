"""Build errors for unknown keys, kinds and options that suggest the name that comlad uses.

An *alias* is another library's name for a setting or component. Aliases are never accepted, but
_aliases.toml lists them so that an error can give the equivalent settings, or name the difference.
"""

import re
import sys
from argparse import PARSER, Action, ArgumentParser
from collections.abc import Collection, Iterable, Mapping, Sequence
from difflib import get_close_matches
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple, NoReturn

from comlad.config._removed import REMOVED
from comlad.config._toml import read_toml
from comlad.errors import ConfigError, ErrorCode, brief, shortened

# A row of _aliases.toml, whose header describes the keys.
_Alias = Mapping[str, Any]

# A name counts as a misspelled alias if their similarity, on a scale from 0 to 1, reaches this.
_ALIAS_CUTOFF = 0.8

# An error must not suggest a similar key for these names, because it would provide no privacy.
_PRIVACY_KEYS = ("privacy", "dp", "differential_privacy", "target_epsilon", "noise_multiplier")
_PRIVACY_BUDGET_KEYS = ("epsilon", "delta", "eps")  # inside a table, they have other meanings
_PRIVACY_ADVICE = (
    "comlad has no built-in differential privacy. Train with a script that uses Opacus, and pass "
    "its privacy accountant to comlad.join in never_undo (see docs/guides/federation.md)"
)


class _Hint(NamedTuple):
    """The advice that ends the error about an unknown name."""

    text: str
    replacement: str | None = None  # the known name that the text suggests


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
    """
    key = name if category in ("key", "option") else "kind"
    full_name = f"{table}.{name}" if table else name
    if advice := REMOVED.get((category, full_name)):
        return _removal_error(category, name, advice, key=key)

    code, hint = _diagnose(category, name, sorted(known), table=table)
    return ConfigError(f"unknown {category} {brief(name)}; {hint.text}", key=key, code=code)


def suggested_key(key: str, known: Iterable[str], table: str) -> str | None:
    """The known key that `unknown_name_error` suggests for an unknown key, if any."""
    _, hint = _diagnose("key", key, sorted(known), table=table)
    return hint.replacement


def _diagnose(
    category: str, name: str, names: Sequence[str], *, table: str
) -> tuple[ErrorCode, _Hint]:
    """The code and the hint of `unknown_name_error`, given the sorted known names."""
    normalized = _normalized(name)
    spellings = {_normalized(known_name): known_name for known_name in names}
    advice = _advice_by_alias(category, name, known=names, table=table)
    for spelling, known_name in spellings.items():
        # An alias such as "MultiKrum" differs from its kind in more than the spelling.
        is_alias_of_kind = category not in ("key", "option") and spelling in advice
        if not is_alias_of_kind:
            advice[spelling] = _Hint(f"use {known_name!r}", replacement=known_name)
    if normalized in advice:
        return "renamed", advice[normalized]

    privacy_names = _privacy_names(category, table)
    if normalized in privacy_names:
        return "removed", _Hint(_PRIVACY_ADVICE)
    advice = dict.fromkeys(privacy_names, _Hint(_PRIVACY_ADVICE)) | advice

    # Treat the name as a misspelled alias only if no known name is a closer match.
    closest_known = get_close_matches(normalized, spellings, n=1)
    closest_name_or_alias = get_close_matches(normalized, advice, n=1, cutoff=_ALIAS_CUTOFF)
    if closest_name_or_alias and closest_name_or_alias != closest_known:
        hint = advice[closest_name_or_alias[0]]
    elif closest_known:
        closest = spellings[closest_known[0]]
        text = f"did you mean {closest!r}? Choose from {', '.join(names)}"
        hint = _Hint(text, replacement=closest)
    elif names:
        hint = _Hint(f"choose from {', '.join(names)}")
    else:
        hint = _Hint("there are none")
    return "unknown-name", hint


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
) -> dict[str, _Hint]:
    """Map each normalized alias to the advice that ends its error message.

    `unknown_name_error` documents the arguments.
    """
    aliases = _read_aliases()
    advice: dict[str, _Hint] = {}
    if category in ("key", "option"):
        advice = _key_advice(aliases["key"], name=name, known=known, table=table)
    if category == "key":
        return advice

    for alias in aliases.get(category, ()):
        replacements = [new for new in alias.get("new", ()) if new in known]
        if "set" in alias:
            hint = _Hint(f"set {alias['set']}{_note_suffix(alias)}")
        elif replacements:
            hint = _replacement_hint(replacements[0], alias)
        else:
            continue
        for old in alias["old"]:
            advice[_normalized(old)] = hint
    return advice


def _key_advice(
    aliases: Sequence[_Alias], *, name: str, known: Collection[str], table: str
) -> dict[str, _Hint]:
    """Map each normalized alias of an experiment key to the advice that ends its error message.

    A replacement that is valid at the place of the error takes precedence over a replacement in a
    different table. `unknown_name_error` documents the keyword arguments.
    """
    advice: dict[str, _Hint] = {}
    for alias in aliases:
        target = alias["new"][0]
        target_table, _, target_key = target.rpartition(".")
        old_names = [_normalized(old) for old in alias["old"]]
        # The replacement itself counts as an alias, so that its misspellings get advice too. An
        # exact match is left to `read_experiment`, which names the table in which the key belongs.
        if target_key not in (name, "kind"):
            old_names.append(_normalized(target_key))

        local_keys = [key for key in _keys_for(table, alias["new"]) if key in known]
        is_same_table = table != "" and target_table == table
        # An alias with the flag "here" gives advice only where its replacement is valid.
        points_elsewhere = not alias.get("here") and not is_same_table
        for old in old_names:
            if local_keys and "text" in alias:
                advice[old] = _Hint(alias["text"])
            elif local_keys:
                advice[old] = _replacement_hint(local_keys[0], alias)
            elif points_elsewhere:
                text = f"did you mean the experiment key {target}{_note_suffix(alias)}?"
                advice.setdefault(old, _Hint(text))
    return advice


def _replacement_hint(replacement: str, alias: _Alias) -> _Hint:
    return _Hint(f"use {replacement!r}{_note_suffix(alias)}", replacement)


@cache
def _read_aliases() -> dict[str, list[_Alias]]:
    return read_toml(Path(__file__).with_name("_aliases.toml"))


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
