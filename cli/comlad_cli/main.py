"""The `comlad` command."""

import argparse
import logging
import sys
from functools import cache
from pathlib import Path
from pkgutil import resolve_name
from typing import Any

from comlad.config.checks import require_packages
from comlad.config.names import OptionParser
from comlad.config.overrides import parse_overrides
from comlad.errors import ComladError, ConfigError, describe_exception, shortened
from comlad.system.allocator import keep_freed_memory, skip_collection_at_exit
from comlad.system.grpc_settings import configure_grpc
from comlad.system.portability import escape_unencodable_output
from comlad.system.signals import exit_in_time
from comlad.version import __version__
from comlad_cli.subcommands import COMMAND_GROUPS, COMMANDS, Command

logger = logging.getLogger(__name__)

_INTERRUPTED_STATUS = 130  # the exit status that shells use for Ctrl-C


def main(arguments: list[str] | None = None) -> None:
    """Run the command. The exit status is 2 for invalid input, 1 for a failure, 130 for Ctrl-C."""
    escape_unencodable_output()
    options = vars(_parser().parse_args(arguments))
    _start_logging(options.pop("log_level"))
    configure_grpc()
    skip_collection_at_exit()
    keep_freed_memory()

    try:
        with exit_in_time(_INTERRUPTED_STATUS, _print_error):
            _call(options.pop("command"), options)
    except KeyboardInterrupt:
        _print_error("interrupted; the results so far are kept")
        sys.exit(_INTERRUPTED_STATUS)
    except BrokenPipeError:  # for example when piped into head
        sys.stderr.close()
        sys.exit(1)
    except Exception as error:
        logger.debug("failed", exc_info=True)
        is_expected = isinstance(error, ComladError | OSError)
        _print_error(str(error) if is_expected else describe_exception(error))
        sys.exit(_exit_status(error))


def _start_logging(level: str) -> None:
    handler = logging.StreamHandler()
    handler.setFormatter(_SourceFormatter())
    logging.basicConfig(level=level.upper(), handlers=[handler])
    # It announces its font cache as a warning.
    logging.getLogger("matplotlib.font_manager").setLevel(logging.ERROR)


class _SourceFormatter(logging.Formatter):
    """Begins each message with the package that has logged it."""

    def format(self, record: logging.LogRecord) -> str:
        is_own = record.name.startswith(("comlad", "__main__"))
        package = "comlad" if is_own else record.name.partition(".")[0]
        return f"{package}: {super().format(record)}"


def _print_error(reason: str) -> None:
    print(f"comlad: {shortened(reason)}", file=sys.stderr)


def _exit_status(error: Exception) -> int:
    if isinstance(error, ConfigError):
        return 2
    if isinstance(error, ComladError):
        return getattr(error, "status", 1)
    return 1


def _call(command: Command, options: dict[str, Any]) -> None:
    """Import a subcommand's function, call it with the options, and print what it returns."""
    require_packages(f"the command {command.name}", *command.packages)
    if "set" in options:
        options["overrides"] = parse_overrides(options.pop("set"))

    function = resolve_name(command.function)
    output = function(**options)
    if isinstance(output, str):
        print(output, flush=True)
    elif output is not None:
        for line in output:
            print(line, flush=True)


def completion_script(shell: str) -> str:
    """Return the script that makes a shell complete commands, options and paths."""
    import shtab

    parser = _parser()
    # argparse has no public way to list the subparsers. They are the choices of the only action
    # whose choices are a dict.
    subparsers = next(
        action.choices for action in parser._actions if isinstance(action.choices, dict)
    )
    for subparser in subparsers.values():
        for action in subparser._actions:
            is_positional = not action.option_strings
            if not action.choices and (action.type is Path or is_positional):
                action.complete = shtab.DIRECTORY if action.metavar == "DIR" else shtab.FILE
    return str(shtab.complete(parser, shell))


@cache
def _parser() -> argparse.ArgumentParser:
    parser = OptionParser(
        prog="comlad",
        description=_overview(),
        formatter_class=_OverviewFormatter,
    )
    parser.add_argument("--version", action="version", version=f"comlad {__version__}")
    parser.add_argument(
        "--log-level",
        default="warning",
        choices=["debug", "info", "warning", "error"],
        help="minimum level of log messages; debug adds tracebacks (default: %(default)s)",
    )

    subparsers = parser.add_subparsers(required=True, metavar="COMMAND")
    for command in COMMANDS:
        subparser = subparsers.add_parser(
            command.name,
            help=command.summary,
            description=command.description,
        )
        subparser.set_defaults(command=command)
        for add_option in command.options:
            add_option(subparser)
    return parser


def _overview() -> str:
    """The top of `comlad --help`: one sentence, and then the commands by group."""
    summaries = {command.name: command.summary for command in COMMANDS}
    width = max(len(name) for name in summaries)

    lines = ["Compressed, coded, Byzantine-robust distributed training over gRPC."]
    for title, names in COMMAND_GROUPS.items():
        lines += ["", f"{title}:"]
        lines += [f"    {name:{width}}  {summaries[name]}" for name in names]
    return "\n".join(lines)


class _OverviewFormatter(argparse.RawDescriptionHelpFormatter):
    """Omits argparse's flat list of commands. Suppressing it would also disable tab completion."""

    def add_argument(self, action: argparse.Action) -> None:
        if action.nargs != argparse.PARSER:
            super().add_argument(action)


if __name__ == "__main__":
    main()
