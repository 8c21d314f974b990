"""Generate docs/reference/commands.md from the programs' argument parsers.

The page has the texts of --help, but not argparse's layout, which differs between Python versions.
"""

import argparse
from argparse import Action, ArgumentParser
from collections.abc import Iterator

from docs.site.docstrings import one_line
from docs.site.markup import anchor, code_block, document, escaped, table

import comlad_cli.main
import comlad_device.byzantine
import comlad_device.cli
from comlad_cli.subcommands import COMMAND_GROUPS, COMMANDS
from comlad_server.options import option_parser

_HEAD = """\
# Commands

This page lists the options of every command, as `--help` does.
[Troubleshooting](../guides/troubleshooting.md) explains the errors and the exit statuses.
"""
_PROGRAMS = """\
The processes of a [cluster](../guides/multi-host.md) are [`comlad-server`](#comlad-server),
[`comlad-device`](#comlad-device) and [`comlad-byzantine`](#comlad-byzantine).
"""


def page() -> str:
    """The text of docs/reference/commands.md."""
    main_parser = comlad_cli.main._parser()
    subparsers = _subparsers(main_parser)
    summaries = {command.name: command.summary for command in COMMANDS}

    rows = []
    parsers = {}
    for names in COMMAND_GROUPS.values():
        for name in names:
            command = f"comlad {name}"
            rows.append([f"[`{command}`](#{anchor(command)})", escaped(summaries[name])])
            parsers[command] = subparsers[name]
    parsers["comlad-server"] = option_parser()
    parsers["comlad-device"] = comlad_device.cli._parser()
    parsers["comlad-byzantine"] = comlad_device.byzantine._parser()

    blocks = [_HEAD, table(["Command", "Purpose"], rows), _PROGRAMS]
    blocks += ["## comlad", "These options precede the command.", _option_table(main_parser)]
    for command, parser in parsers.items():
        blocks += _section(command, parser)
    return document(blocks)


def _subparsers(parser: ArgumentParser) -> dict[str, ArgumentParser]:
    return next(action.choices for action in parser._actions if isinstance(action.choices, dict))


def _section(command: str, parser: ArgumentParser) -> Iterator[str]:
    yield f"## {command}"
    yield escaped(parser.description or "")
    yield code_block(_usage(command, parser), "text")
    yield _option_table(parser)
    yield escaped(parser.epilog or "")


def _usage(command: str, parser: ArgumentParser) -> str:
    arguments = _arguments(parser)
    options = [action for action in arguments if action.option_strings]

    words = [command]
    words += [_spelling(action) for action in options if action.required]
    if any(not action.required for action in options):
        words.append("[OPTIONS]")
    words += [_spelling(action) for action in arguments if not action.option_strings]
    return " ".join(words)


def _option_table(parser: ArgumentParser) -> str:
    rows = [(_as_code(_spelling(action)), _help(action)) for action in _arguments(parser)]
    return table(["Argument", "Description"], rows)


def _as_code(spelling: str) -> str:
    """Format a table cell as code. GitHub would end the cell at a "|", even inside a code span."""
    return " or ".join(f"`{alternative}`" for alternative in spelling.split("|"))


def _arguments(parser: ArgumentParser) -> list[Action]:
    """The arguments that --help shows, except --help itself and the subcommands."""
    shown = [action for action in parser._actions if action.help != argparse.SUPPRESS]
    return [action for action in shown if action.dest != "help" and action.nargs != argparse.PARSER]


def _spelling(action: Action) -> str:
    """An argument with its placeholder, such as "--out DIR" or "[FILE ...]"."""
    flags = ", ".join(action.option_strings)
    if action.nargs == 0:
        return flags

    value = str(action.metavar or action.dest.upper())
    if value == "COMMAND" and not flags:  # a script, whose own options must follow "--"
        value = "-- COMMAND"
    if action.nargs in (argparse.ZERO_OR_MORE, argparse.ONE_OR_MORE):
        value = f"{value} ..."
    if action.nargs in (argparse.ZERO_OR_MORE, argparse.OPTIONAL):
        value = f"[{value}]"
    return f"{flags} {value}".strip()


def _help(action: Action) -> str:
    parts = []
    if action.help:
        parts.append(escaped(one_line(action.help % vars(action))))
    if action.choices:
        parts.append("one of " + ", ".join(f"`{choice}`" for choice in action.choices))
    return "; ".join(parts)
