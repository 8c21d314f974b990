"""Start a device's training script, and replace it with a fresh one when necessary."""

import os
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from threading import Lock
from typing import Any

from comlad.config.arguments import format_ids
from comlad.errors import ConfigError
from comlad.rounds.stages.failure import Failure
from comlad.system.programs import find_program
from comlad_device.launcher.process import ScriptError, ScriptProcess, new_failure


def identity_variables(devices: Sequence[int], device_count: int) -> dict[str, str]:
    """The environment variables that tell a program which devices of a run it is."""
    return {"COMLAD_DEVICE": format_ids(devices), "COMLAD_DEVICE_COUNT": str(device_count)}


class ScriptLauncher:
    """Owns the one script that a device runs at a time.

    Args:
        command: As in `ScriptProcess`.
        variables: As in `ScriptProcess`.
        in_own_group: As in `ScriptProcess`.
        shares_errors: Whether the text of a script's failure may leave the site.
        tell_server: Called, from any thread, with the failure that has ended a script.

    Attributes:
        is_closed: True once `close` has been called.
        current: The running script; None before `start` and after `stop` or `wait`.
        join_options: The arguments that the latest script passed to `comlad.join`.
        failure: Completes with the reason if the current script leaves its run. It stays the same
            when `start` replaces a script.
    """

    def __init__(
        self,
        command: Sequence[str] = (),
        variables: Mapping[str, str] = {},
        *,
        in_own_group: bool = False,
        shares_errors: bool = False,
        tell_server: Callable[[Failure], None] = lambda _: None,
    ) -> None:
        self._command = command
        self._variables = variables
        self._in_own_group = in_own_group
        self._shares_errors = shares_errors
        self._tell_server = tell_server
        self._starting = Lock()  # `close` is called from a different thread
        self.is_closed = False
        self.current: ScriptProcess | None = None
        self._watched: ScriptProcess | None = None  # the script whose exit completes `failure`
        self.join_options: dict[str, Any] = {}
        self.failure = new_failure()

    def check_command(self) -> None:
        """Raise ConfigError now if a later `start` would not find the program."""
        if self._command and not find_program(self._command[0], search_path=os.getenv("PATH")):
            message = f"cannot start the script: {self._command[0]!r} is not an executable program"
            raise ConfigError(message, key="COMMAND", code="unavailable")

    def start(self, identity: Mapping[str, str] = {}) -> ScriptProcess:
        """End the current script, start a new one, and wait until it calls `comlad.join`.

        Args:
            identity: The `identity_variables`, if a server has already admitted the device.

        Raises:
            ConfigError: The command cannot be started.
            ScriptError: The script exited before it called `comlad.join`, or `close` was called.
        """
        self._end_current("a fresh script replaces this one")
        with self._starting:
            if self.is_closed:
                raise ScriptError("the device is stopping")
            variables = {**self._variables, **identity}
            script = ScriptProcess(
                self._command,
                variables,
                shares_errors=self._shares_errors,
                in_own_group=self._in_own_group,
            )
            self.current = script
        self._watched = script
        script.failure.add_done_callback(partial(self._report_failure, script))
        script.reports.deliver_to(self._tell_server)
        self.join_options = script.join_options()
        return script

    def wait(self, *, is_attacker: bool = False) -> None:
        """Wait for the script to exit after its run; raises ScriptError if an honest one fails."""
        self._watched = None
        try:
            if self.current is None:
                return
            if is_attacker:
                self.current.wait_as_attacker()
            else:
                self.current.wait()
        finally:
            self.current = None
            self.failure = new_failure()

    def stop(self, reason: str) -> None:
        """End the script after a failure; see `ScriptProcess.stop`."""
        self._end_current(reason)
        self.failure = new_failure()

    def close(self) -> None:
        """Start no further script, and never kill the current one, which has been told to exit."""
        with self._starting:
            self.is_closed = True
        self.allow_time_to_save()

    def allow_time_to_save(self) -> None:
        """Note that the script was sent a signal, after which it may leave its loop and save."""
        script = self.current
        if script is not None:
            script.may_be_saving = True

    def _end_current(self, reason: str) -> None:
        script = self.current
        if script is None:
            return
        self._watched = None  # its exit is not a failure
        if script.has_final_model:  # it may still be saving that model
            with suppress(ScriptError):
                script.wait()
        if self.is_closed:
            script.raise_in_script(reason)
        else:
            script.stop(reason)
        self.current = None

    def _report_failure(self, script: ScriptProcess, failure: Future[str]) -> None:
        if script is self._watched:
            self.failure.set_result(failure.result())
