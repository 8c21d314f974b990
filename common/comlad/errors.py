"""The exceptions that comlad raises, the warnings that it logs, and their codes.

The text of an error or a warning is for people and may change. Programs and tests use its `code`,
and the `key` of an error or the `devices` of a warning.
"""

import json
import logging
import os
import reprlib
import traceback
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from enum import IntEnum
from typing import Any, Literal

# A launcher on a different machine sets this environment variable to a file that it watches.
WARNINGS_FILE = "COMLAD_WARNINGS_FILE"

_MAX_VALUE_LENGTH = 200
# These limits exceed every message that comlad words itself, so only quoted input reaches them.
_MAX_LINE_LENGTH = 1000
_MAX_LINES = 100

ErrorCode = Literal[
    # Settings, options and files.
    "invalid-value",  # out of range, or malformed
    "wrong-type",
    "missing",  # a required key, option or column is absent
    "unknown-name",
    "renamed",  # another library's name, or a different spelling
    "removed",  # a removed key, kind or command, or a request for built-in differential privacy
    "conflict",  # two valid settings cannot be combined
    "unreadable",  # a file does not exist or cannot be parsed
    "unwritable",
    "exists",  # continuing would overwrite a result
    "mismatch",  # two things that must agree differ, such as a checkpoint and the experiment
    "not-installed",  # an optional package or program is required
    "unavailable",  # this machine cannot provide an address, a permission or a resource
    # Messages from a peer.
    "wrong-size",
    "not-finite",
    "unexpected",  # well-formed, but not allowed from this peer or at this point
    # Runs.
    "too-few-replies",
    "diverged",
    "server-fault",  # the server cannot trust its own audits
    "untrained",  # no training has changed the model
    "stopped",  # a run, a process or a connection was ended before it had finished
    "failed",  # any failure that has no more specific code
]


class Status(IntEnum):
    """The gRPC status code with which a message is rejected."""

    INVALID_ARGUMENT = 3
    NOT_FOUND = 5
    ALREADY_EXISTS = 6
    PERMISSION_DENIED = 7
    RESOURCE_EXHAUSTED = 8
    FAILED_PRECONDITION = 9
    ABORTED = 10
    INTERNAL = 13
    UNAVAILABLE = 14
    UNAUTHENTICATED = 16


class ComladError(Exception):
    """The base class of comlad's exceptions.

    Args:
        message: The problem and, if possible, the fix. A very long one loses its middle.
        key: The setting ("coding.load"), option ("--listen") or message field that caused the
            error; empty if no single one did.
        code: The kind of problem (default: the `code` attribute of the exception class).
    """

    code: ErrorCode = "failed"

    def __init__(self, message: str, *, key: str = "", code: ErrorCode | None = None) -> None:
        super().__init__(shortened(message))
        self.key = key
        if code is not None:
            self.code = code


class ConfigError(ComladError):
    """An experiment, option or input file that cannot be used.

    If it reports several problems, its `key` and `code` are those of the first.
    """

    code: ErrorCode = "invalid-value"
    # The single errors that this one combines. It is empty if they can no longer be taken apart.
    parts: tuple[ConfigError, ...] = ()


class MessageError(ComladError):
    """A message from another process that is rejected; the sender receives `status`."""

    def __init__(
        self,
        message: str,
        status: Status = Status.INVALID_ARGUMENT,
        *,
        key: str = "",
        code: ErrorCode = "invalid-value",
    ) -> None:
        super().__init__(message, key=key, code=code)
        self.status = status


class RoundError(ComladError):
    """The run has failed, for example because its model diverged or was never trained.

    Attributes:
        result: If `comlad.run` raises the error because of its verdict, the `FinishedRun` with the
            model and the summary. Otherwise None.
    """

    def __init__(
        self, message: str, *, key: str = "", code: ErrorCode | None = None, result: Any = None
    ) -> None:
        super().__init__(message, key=key, code=code)
        self.result = result


class AttackError(ComladError):
    """An attack that raised an unexpected exception, or returned an invalid vector."""

    def __init__(self, device_id: int, reason: str) -> None:
        super().__init__(f"device {device_id} failed: {reason}")


@dataclass(frozen=True, slots=True)
class Notice:
    """A warning: a problem that does not stop the program.

    Attributes:
        code: The stable name of the problem, such as "undefended". It is a kebab-case literal at
            the only place that creates the notice, whose docstring describes it for
            docs/reference/warnings.md.
        text: The problem and, if possible, the fix.
        devices: The IDs of the devices that the warning is about; empty if it names none.
    """

    code: str
    text: str
    devices: tuple[int, ...] = ()

    def __str__(self) -> str:
        return self.text

    def with_prefix(self, prefix: str) -> Notice:
        """Return a copy whose text starts with `prefix`, such as "round 3: "."""
        return replace(self, text=prefix + self.text)


def log_notice(
    logger: logging.Logger, notice: Notice, extra: Mapping[str, object] | None = None
) -> None:
    """Log a warning. Every warning of every comlad program goes through this function.

    Only `comlad.aggregate` and `comlad.attack`, which are not programs, use `warnings.warn`.

    The log record has the notice's text as its message, and the attribute `code`. It also has
    `devices` if the notice names any, and the attributes in `extra`.

    The code and the text are also appended to the `WARNINGS_FILE`, if there is one, because a
    training script may reformat or disable the log.
    """
    fields = {**(extra or {}), "code": notice.code}
    if notice.devices:
        fields["devices"] = list(notice.devices)
    logger.warning("%s", notice.text, extra=fields, stacklevel=2)

    if path := os.environ.get(WARNINGS_FILE):
        with suppress(OSError), open(path, "a", encoding="utf-8") as file:
            file.write(json.dumps([notice.code, notice.text]) + "\n")


def log_notices(logger: logging.Logger, notices: Iterable[Notice]) -> None:
    """Call `log_notice` for each of several warnings."""
    for notice in notices:
        log_notice(logger, notice)


def describe_exception(error: Exception) -> str:
    """Describe an unexpected exception in one line: its type, message and source location."""
    text = shortened(" ".join(f"{type(error).__name__}: {error}".split()))
    frames = traceback.extract_tb(error.__traceback__)
    if not frames:
        return text
    innermost = frames[-1]
    return f"{text} ({innermost.filename}, line {innermost.lineno})"


def join_names(names: Sequence[object], max_count: int = 10) -> str:
    """Join names or IDs with commas. Those beyond `max_count` are summarized: "and 5 more"."""
    text = ", ".join(str(name) for name in names[:max_count])
    if len(names) > max_count:
        text += f" and {len(names) - max_count} more"
    return text


def join_with_and(items: Sequence[str]) -> str:
    """Join at least one item as in a sentence: "a", "a and b" or "a, b and c"."""
    *others, last = items
    return f"{', '.join(others)} and {last}" if others else last


def inflected(noun: str, count: int) -> str:
    """A regular noun in the singular or the plural, as `count` requires: "class" or "classes"."""
    if count == 1:
        return noun
    return f"{noun}es" if noun.endswith("s") else f"{noun}s"


def counted(count: int, noun: str) -> str:
    """A number with a regular noun, such as "1 round" or "1,000 rounds"."""
    return f"{count:,} {inflected(noun, count)}"


def brief(value: object) -> str:
    """The `repr` of a value for an error message, shortened to one line."""
    shape = getattr(value, "shape", None)
    if isinstance(shape, tuple) and shape:
        return f"an array of shape {tuple(shape)}"

    formatter = reprlib.Repr(
        maxlevel=3, maxlist=10, maxstring=_MAX_VALUE_LENGTH, maxother=_MAX_VALUE_LENGTH
    )
    try:
        text = formatter.repr(value)
    except ValueError:  # Python refuses to format an integer with thousands of digits
        return "too large to show"
    return _without_middle(text.replace("\n", " "), _MAX_VALUE_LENGTH)


def shortened(message: str) -> str:
    """Limit the size of an error message, but keep the problem and the fix at its ends."""
    lines = message.split("\n")
    if len(lines) > _MAX_LINES:
        lines = [*lines[: _MAX_LINES // 2], "...", *lines[1 - _MAX_LINES // 2 :]]
    return "\n".join(_without_middle(line, _MAX_LINE_LENGTH) for line in lines)


def _without_middle(text: str, max_length: int) -> str:
    if len(text) <= max_length:
        return text
    kept = (max_length - 3) // 2
    return f"{text[:kept]}...{text[-kept:]}"
