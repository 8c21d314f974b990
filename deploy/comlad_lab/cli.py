"""The `comlad` command."""

import argparse
import logging
import sys
from pathlib import Path
from pkgutil import resolve_name
from typing import Any

import comlad
from comlad.config import OptionParser, require_packages
from comlad.errors import ComladError, ConfigError, describe_exception
from comlad.process.allocator import keep_freed_memory, skip_collection_at_exit
from comlad.process.grpc_settings import configure_grpc
from comlad.process.portability import escape_unencodable_output
from comlad.process.signals import exit_in_time
from comlad_lab.commands import COMMANDS, Command

logger = logging.getLogger(__name__)


def main(arguments: list[str] | None = None) -> None:
    """Run the command. The exit status is 2 for invalid input, 1 for a failure, 130 for Ctrl-C."""
    escape_unencodable_output()
    options = vars(_parser().parse_args(arguments))
    logging.basicConfig(level=options.pop("log_level").upper(), format="comlad: %(message)s")
    configure_grpc()
    skip_collection_at_exit()
    keep_freed_memory()
    try:
        with exit_in_time(130, lambda reason: print(f"comlad: {reason}", file=sys.stderr)):
            _call(options.pop("command"), options)
    except KeyboardInterrupt:
        print("comlad: interrupted; the results so far are kept", file=sys.stderr)
        sys.exit(130)
    except BrokenPipeError:  # for example when piped into head
        sys.stderr.close()
        sys.exit(1)
    except Exception as error:
        logger.debug("failed", exc_info=True)
        reason = error if isinstance(error, ComladError | OSError) else describe_exception(error)
        print(f"comlad: {reason}", file=sys.stderr)
        status = getattr(error, "status", 1) if isinstance(error, ComladError) else 1
        sys.exit(2 if isinstance(error, ConfigError) else status)


def _call(command: Command, options: dict[str, Any]) -> None:
    require_packages(f"the command {command.name}", *command.packages)
    if "set" in options:
        options["assignments"] = options.pop("set")
    output = resolve_name(command.function)(**options)
    for line in [output] if isinstance(output, str) else output or ():
        print(line, flush=True)


def completion_script(shell: str) -> str:
    import shtab

    parser = _parser()
    (commands,) = (each.choices for each in parser._actions if isinstance(each.choices, dict))
    for action in (each for command in commands.values() for each in command._actions):
        if not action.choices and (action.type is Path or not action.option_strings):
            action.complete = shtab.DIRECTORY if action.metavar == "DIR" else shtab.FILE
    return str(shtab.complete(parser, shell))


def _parser() -> argparse.ArgumentParser:
    parser = OptionParser(
        prog="comlad",
        description="Compressed, coded, Byzantine-robust distributed training over gRPC.",
    )
    parser.add_argument("--version", action="version", version=f"comlad {comlad.__version__}")
    parser.add_argument(
        "--log-level",
        default="warning",
        choices=["debug", "info", "warning", "error"],
        help="minimum level of log messages; debug adds tracebacks (default: %(default)s)",
    )
    commands = parser.add_subparsers(title="commands", required=True, metavar="COMMAND")
    for each in COMMANDS:
        own = commands.add_parser(each.name, help=each.summary, description=each.description)
        own.settings = each.settings
        own.set_defaults(command=each)
        for add in each.options:
            add(own)
    return parser


if __name__ == "__main__":
    main()
