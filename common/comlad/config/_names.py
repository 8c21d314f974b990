"""Errors for unknown keys, kinds and options, which suggest the name that comlad uses."""

import re
import sys
from argparse import PARSER, Action, ArgumentParser
from collections.abc import Collection, Iterable, Mapping, Sequence
from difflib import get_close_matches
from pathlib import Path
from typing import Any

from comlad.config._toml import read_toml
from comlad.errors import ConfigError

# For a command that takes no experiment: the name in its --set of each experiment key that it has.
Settings = Mapping[str, str] | None


def unknown(
    what: str, name: str, known: Iterable[str], table: str = "", settings: Settings = None
) -> ConfigError:
    """The error for an unknown "key" of a `table`, "option", "command", "family" or component.

    Its code is "renamed" for a different spelling of a known name and for the names in
    _aliases.toml, and "unknown-name" otherwise.
    """
    names = sorted(known)
    plain = _normalized(name)
    key = name if what in ("key", "option") else "kind"
    spellings = {_normalized(each): each for each in names}
    advice = _advice(what, name, names, table, settings)
    advice |= {a: f"use {b!r}" for a, b in spellings.items()}
    if plain in advice:
        return ConfigError(f"unknown {what} {name!r}; {advice[plain]}", key=key, code="renamed")
    near = get_close_matches(plain, spellings, 1)
    # A misspelled alias must be a close match, and closer than any known name.
    if (best := get_close_matches(plain, advice, 1, cutoff=0.8)) not in ([], near):
        message = f"unknown {what} {name!r}; {advice[best[0]]}"
        return ConfigError(message, key=key, code="unknown-name")
    hint = f"did you mean {spellings[near[0]]!r}? Choose" if near else "choose"
    choices = f"{hint} from {', '.join(names)}" if names else "there are none"
    return ConfigError(f"unknown {what} {name!r}; {choices}", key=key, code="unknown-name")


class OptionParser(ArgumentParser):
    """An ArgumentParser that suggests a replacement for an unknown option or command."""

    settings: Settings = None

    def parse_known_args(self, args: Iterable[str] | None = None, namespace: Any = None) -> Any:
        args = sys.argv[1:] if args is None else list(args)
        known = [each for each in self._option_string_actions if each.startswith("--")]
        # Checked first, because argparse would report a missing option instead.
        for word in args:
            if word == "--" or (self._subparsers and not word.startswith("-")):
                break  # the parser of the subcommand checks the rest
            option = word.partition("=")[0]
            if re.fullmatch(r"--\S+", option) and not any(k.startswith(option) for k in known):
                self.error(str(unknown("option", option, known, settings=self.settings)))
        return super().parse_known_args(args, namespace)

    def _check_value(self, action: Action, value: Any) -> None:
        if action.nargs == PARSER and value not in (commands := action.choices or ()):
            self.error(str(unknown("command", value, commands)))
        super()._check_value(action, value)


def _normalized(name: str) -> str:
    """The name without case, separators, British spelling and prefixes such as "num_"."""
    name = re.sub(r"^-*(number.?of|num|nb?[-_])|[-_. ]", "", name.lower())
    return re.sub(r"is(?=e|ation)", "iz", name).replace("our", "or").replace("tred", "tered")


def _advice(
    what: str, name: str, known: Collection[str], table: str, settings: Settings
) -> dict[str, str]:
    """The replacement for each normalized alias, as the end of an error message."""
    aliases = read_toml(Path(__file__).with_name("_aliases.toml"))
    advice: dict[str, str] = {}
    for row in aliases["key"] if what in ("key", "option") else ():
        home, _, key = (first := row["new"][0]).rpartition(".")
        place = f"[{home}] {key}" if home else f"the top-level key {key}"
        # A valid key in the wrong table is not an alias: `read_experiment` finds its table.
        names = [*map(_normalized, row["old"] + ([] if key in (name, "kind") else [key]))]
        if local := [key for key in _keys_for(table, row["new"]) if key in known]:
            advice |= dict.fromkeys(names, f"use {local[0]!r}{_note(row)}")
        elif settings and first in settings:
            advice |= dict.fromkeys(names, f"use --set {settings[first]}=VALUE")
        elif settings is None and not (row.get("here") or (table and home == table)):
            text = f"set {place} in the experiment file" if what == "option" else f"use {place}"
            text = f"use --set {first}=VALUE" if "--set" in known else text
            advice = dict.fromkeys(names, text + _note(row)) | advice
    for row in aliases.get(what, ()) if what != "key" else ():
        texts = [f"use {new!r}" for new in row.get("new", ()) if new in known]
        if texts := [f"set {row['set']}"] if "set" in row else texts:
            advice |= dict.fromkeys(map(_normalized, row["old"]), texts[0] + _note(row))
    return advice


def _keys_for(table: str, dotted: Sequence[str]) -> list[str]:
    """The last component of each dotted key that may belong in the table."""
    split = (each.rpartition(".") for each in dotted)
    return [key for home, _, key in split if not home or not table or home == table]


def _note(row: Mapping[str, Any]) -> str:
    return f" ({row['note']})" if "note" in row else ""
