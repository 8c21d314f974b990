"""Find our commands in shell scripts and documents, and check that their options exist."""

import io
import re
import shlex
from collections.abc import Callable, Iterator
from contextlib import redirect_stdout, suppress
from functools import cache
from itertools import takewhile

import comlad_cli.main
import comlad_device.byzantine
import comlad_device.cli
import comlad_server.cli

PROGRAMS: dict[str, Callable[[list[str]], None]] = {
    "comlad": comlad_cli.main.main,
    "comlad-server": comlad_server.cli.main,
    "comlad-device": comlad_device.cli.main,
    "comlad-byzantine": comlad_device.byzantine.main,
}
_ENDS = {"|", "||", "&", "&&", ";", ">", ">>", "<", "(", ")"}


@cache
def help_of(*command: str) -> str:
    """The output of --help of a program, or of one of its commands."""
    output = io.StringIO()
    with redirect_stdout(output), suppress(SystemExit):
        PROGRAMS[command[0]]([*command[1:], "--help"])
    return output.getvalue()


def options_of(*command: str) -> set[str]:
    """The long options in --help."""
    return set(re.findall(r"--[a-z][a-z-]*", help_of(*command)))


def commands_in(text: str) -> Iterator[list[str]]:
    """Each call of our programs in a shell script, as a list of words."""
    for line in text.replace("\\\n", " ").splitlines():
        lexer = shlex.shlex(
            line.replace("kubectl -n comlad", "kubectl"), posix=True, punctuation_chars=True
        )
        lexer.whitespace_split = True
        command: list[str] = []
        for word in lexer:
            if word in _ENDS:
                yield from [command] * bool(command)
                command = []
            elif word.rpartition("/")[2] in PROGRAMS and not word.startswith(
                "--"
            ):  # the last one: a wrapper such as docker run comes first
                command = [word.rpartition("/")[2]]
            elif command:
                command.append(word)
        yield from [command] * bool(command)


def unknown_options(command: list[str]) -> set[str]:
    """Options of a command that do not exist."""
    own = takewhile(lambda word: word != "--", command[1:])  # a script's command may follow
    used = {word.partition("=")[0] for word in own if word.startswith("--")}
    subcommands = re.findall(r"^    ([a-z]+) ", help_of(command[0]), re.MULTILINE)
    chosen = [word for word in command[1:] if word in subcommands][:1]
    return used - options_of(command[0]) - options_of(command[0], *chosen)
