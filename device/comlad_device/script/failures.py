"""Give each failure of a training script a fixed reason, and decide what leaves the site."""

import os
import signal
from collections.abc import Callable, Mapping
from contextlib import suppress
from threading import Lock
from typing import Any

from comlad.rounds.stages.failure import Failure, FailureReason

# The environment variable that has the effect of --share-errors if it is 1.
SHARE_ERRORS = "COMLAD_SHARE_ERRORS"
# A shell exits with this status plus the number of the signal that has ended its command.
_SHELL_SIGNAL_STATUS = 128


class FailureReports:
    """The failures of one script, in the form in which they may leave the site.

    Every failure passes through `outgoing`, which removes its text unless the site has opted in.

    Args:
        shares_errors: True if the site has opted in. The environment and the script can also do so.
    """

    def __init__(self, *, shares_errors: bool = False) -> None:
        self._shares_errors = shares_errors or os.environ.get(SHARE_ERRORS) == "1"
        self._lock = Lock()
        self._fatal: Failure | None = None  # the failure that has ended the script
        self._deliver: Callable[[Failure], None] | None = None
        self._is_closed = False
        self._is_taken = False

    def opt_in(self) -> None:
        """Let the texts of later failures leave the site, because the script has asked for it."""
        self._shares_errors = True

    def outgoing(self, failure: Failure) -> Failure:
        return failure if self._shares_errors else Failure(failure.reason)

    def of_message(self, fields: Mapping[str, Any]) -> Failure | None:
        """The failure in a message of the script, if it has one."""
        failure = failure_in(fields)
        return None if failure is None else self.outgoing(failure)

    def script_ended(self, failure: Failure) -> None:
        """Record the failure that has ended the script, and block until it is delivered."""
        with self._lock:
            if self._is_closed:
                return
            self._is_closed = True
            self._fatal = failure
            if self._deliver is not None:
                self._deliver(self.outgoing(failure))

    def deliver_to(self, deliver: Callable[[Failure], None]) -> None:
        """Call a function, from any thread, when the script fails; at once if it already has."""
        with self._lock:
            self._deliver = deliver
            if self._fatal is not None:
                deliver(self.outgoing(self._fatal))

    def close(self) -> None:
        """Ignore the end of the script, because it is done, or because this process ends it."""
        with self._lock:
            self._is_closed = True

    def take_fatal(self) -> Failure:
        """The failure of a script that has left: its cause once, and "disconnected" afterwards."""
        is_new = not self._is_taken
        self._is_taken = True
        if is_new and self._fatal is not None:
            return self.outgoing(self._fatal)
        return Failure(FailureReason.DISCONNECTED)


def failure_in(fields: Mapping[str, Any]) -> Failure | None:
    """Read the optional field "failure" of a message on the channel."""
    if fields.get("failure") is None:
        return None
    reason, text = fields["failure"]
    return Failure(FailureReason(reason), text)


def is_clean_exit(error: BaseException | None) -> bool:
    """Return True if a block has ended without an error, or with `sys.exit(0)`."""
    return error is None or (isinstance(error, SystemExit) and not error.code)


def failure_of_error(error: BaseException | None) -> Failure:
    """The failure of a script that has left its `with` block early, possibly with an error."""
    if error is None:
        return Failure(FailureReason.EXITED, "the script left the loop before the run was over")

    first_line = str(error).strip().partition("\n")[0]
    text = f"{type(error).__name__}: {first_line}".removesuffix(": ")
    if isinstance(error, KeyboardInterrupt):
        return Failure(FailureReason.SIGNAL, text)
    if isinstance(error, SystemExit):
        return Failure(FailureReason.EXITED, text)
    return Failure(FailureReason.EXCEPTION, text)


def failure_of_exit(status: int | None, *, has_joined: bool) -> Failure:
    """The failure of a script that has ended without a last message.

    Args:
        status: Its `Popen.returncode`; None if that is unknown.
        has_joined: Whether it has called `comlad.join`. From then on, it reports its exceptions.
    """
    if status is None:
        return Failure(FailureReason.SIGNAL, "the script was killed")

    when = "" if has_joined else " before it called comlad.join"
    signal_number = -status if status < 0 else status - _SHELL_SIGNAL_STATUS
    with suppress(ValueError):  # there is no such signal
        name = signal.Signals(signal_number).name
        return Failure(FailureReason.SIGNAL, f"the script was killed by {name}{when}")

    # Python exits with status 1 after an uncaught exception.
    is_exception = status == 1 and not has_joined
    reason = FailureReason.EXCEPTION if is_exception else FailureReason.EXITED
    return Failure(reason, f"the script exited with status {status}{when}")
