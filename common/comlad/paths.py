"""Tell paths from bare names, and check the paths that a peer chooses.

A path on this machine follows the rules of this system. A path from a peer must satisfy the rules
of both Windows and POSIX on every system. All devices of a run therefore accept the same paths, and
tests on Linux cover Windows. A path on a Linux host or in a container is a `PurePosixPath`.

Nothing here accesses the file system, because on Windows, merely looking up a network path sends
the user's credentials to its host.
"""

import os
import re
import shlex
from collections.abc import Sequence
from pathlib import PurePath, PurePosixPath, PureWindowsPath

from comlad.errors import ConfigError, brief

# On Windows, a backslash separates directories, and a colon selects a drive or a data stream. The
# rest are wildcards, the pipe, control characters, and surrogates, which UTF-8 cannot encode.
_FORBIDDEN_CHARACTER = re.compile(r'[\\:*?"<>|\x00-\x1f\x7f-\x9f\ud800-\udfff]')
# Windows opens a device for these names, in every directory and with any suffix.
_RESERVED_NAME = re.compile(
    r"(CON|CONIN\$|CONOUT\$|PRN|AUX|NUL|(COM|LPT)[0-9¹²³]) *(\..*)?", re.IGNORECASE
)
# The characters that end a word or start a quotation in cmd.exe or in PowerShell.
_SPECIAL_ON_WINDOWS = re.compile(r"[\s&|<>^(),;'\"]")


def is_path(word: str) -> bool:
    """Return True if a word has a directory part on this system, unlike a program on the PATH."""
    return os.path.dirname(word) != ""


def is_absolute(word: str) -> bool:
    """Return True if a path starts at a root. On Windows, a container's /usr/bin counts too."""
    return PurePath(word).root != ""


def expand_home(command: Sequence[str]) -> list[str]:
    """Expand "~/" at the start of each word, as a shell would on the machine that runs it."""
    return [os.path.expanduser(word) if word.startswith("~/") else word for word in command]


def container_path(word: str) -> PurePosixPath:
    """Recover a container's path such as /data/x, to which Windows has added a drive."""
    _, path = os.path.splitdrive(word)
    return PurePosixPath(PurePath(path).as_posix())


def shell_command(*words: str) -> str:
    """Join a command for a user to copy, with the quotes of sh, or of cmd.exe on Windows."""
    if os.name != "nt":
        return shlex.join(words)
    return " ".join(_quote_on_windows(word) for word in words)


def _quote_on_windows(word: str) -> str:
    """Use double quotes, because single quotes would work in PowerShell but not in cmd.exe."""
    if not _SPECIAL_ON_WINDOWS.search(word):
        return word

    word = re.sub(r'(\\+)(?="|$)', r"\1\1", word)  # otherwise, they would escape the quote
    word = word.replace('"', '""')
    return f'"{word}"'


def peer_path(text: str, *, subject: str, fix: str, key: str = "") -> PurePosixPath:
    """Parse an untrusted path, which must stay inside any directory that it is joined to.

    Args:
        text: A relative path with forward slashes.
        subject: The start of the error message, such as "the server's plugin file".
        fix: The end of the error message.
        key: The setting to which the error is attributed.

    Raises:
        ConfigError: The path leaves its directory, or is not an ordinary name on every system.
    """
    if not _is_portable(text):
        problem = "must stay inside its directory, and be a valid name on both POSIX and Windows"
        raise ConfigError(f"{subject} {brief(text)} {problem}; {fix}", key=key)
    return PurePosixPath(text)


def _is_portable(text: str) -> bool:
    path = PureWindowsPath(text)  # recognizes both kinds of slash
    if path.anchor or ".." in path.parts or not path.parts or _FORBIDDEN_CHARACTER.search(text):
        return False
    # Windows ignores a trailing dot or space.
    return not any(
        name.endswith((".", " ")) or _RESERVED_NAME.fullmatch(name) for name in path.parts
    )
