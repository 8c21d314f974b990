"""Take the initial model from the user's training script, if the experiment names no file.

The script starts once on the user's own machine, and is stopped in `comlad.join`. No device is
involved, so none can influence the model.
"""

import os
import shlex
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory, TemporaryFile
from typing import IO, Any

from comlad.config.saved import INITIAL_FILE
from comlad.experiment.experiment import Experiment
from comlad.system.watchdog import watchdog
from comlad_deploy.launch import attacker_ids
from comlad_deploy.local import script_environment
from comlad_deploy.scripts import LocalScript
from comlad_device.launcher.process import ScriptError

# A failure shows at most this much of the end of the script's output.
_SHOWN_LINES = 20
_SHOWN_BYTES = 2**14


@contextmanager
def with_script_model(experiment: Experiment) -> Iterator[Experiment]:
    """Yield the experiment with its script's model if it needs one. The file lasts for the block.

    Raises:
        ScriptError: The script has failed, or has ended without calling `comlad.join`.
    """
    if not experiment.needs_script_model:
        yield experiment
        return

    with TemporaryDirectory(prefix="comlad-") as scratch, watchdog(scratch):
        path = Path(scratch, INITIAL_FILE)
        save_script_model(experiment, path)
        yield replace(experiment, script_model=path)


def save_script_model(
    experiment: Experiment, path: Path, variables: Mapping[str, str] = {}
) -> None:
    """Start `devices.command`, and save the model that it passes to `comlad.join`.

    Args:
        experiment: An experiment with a training script.
        path: The file to write.
        variables: Additional environment variables for the script.

    Raises:
        ScriptError: The script has failed, or has ended without calling `comlad.join`.
    """
    try:
        inspect_script(experiment, model_file=path.absolute(), variables=variables)
    except ScriptError as error:
        command = shlex.join(experiment.devices.command or ())
        problem = f"cannot take the initial model from `{command}`"
        fix = "fix the script, or set problem.initial if it can run only on the devices"
        raise ScriptError(f"{problem}; {fix}:\n{error}") from error


def inspect_script(
    experiment: Experiment, *, model_file: Path | None, variables: Mapping[str, str] = {}
) -> None:
    """Run the script of an honest device until it calls `comlad.join`; raises ScriptError."""
    devices = experiment.devices
    honest = set(devices.members).difference(attacker_ids(experiment))
    environment = script_environment(experiment, device=min(honest or devices.members))

    with watchdog() as marking, captured_output() as output:
        script = StandaloneScript(
            devices.command or (),
            {**environment, **variables, **marking},
            directory=devices.directory,
            output=output,
        )
        try:
            script.inspect(model_file)
        finally:
            script.stop("comlad has inspected the model")


class StandaloneScript(LocalScript):
    """A script that is started without a server.

    Args:
        command: Its command line.
        variables: Its environment variables.
        directory: Its working directory; None for the current one.
        output: The file or descriptor that receives its output.
    """

    def __init__(
        self,
        command: Sequence[str],
        variables: Mapping[str, str],
        *,
        directory: str | None,
        output: IO[bytes] | int,
    ) -> None:
        super().__init__(
            command,
            {**variables, "COMLAD_SERVER": ""},
            stdout=output,
            stderr=output,
            cwd=directory,
        )

    def inspect(self, initial: Path | None) -> Mapping[str, Any]:
        """Wait for `comlad.join`, and return the script's "inventory" message.

        The script first writes its weights to `initial`, unless that is None.
        """
        self.join_options()  # the server that they name is ignored
        self._send("inspect", initial=None if initial is None else str(initial))
        return self._expect().fields


@contextmanager
def captured_output() -> Iterator[IO[bytes]]:
    """Yield a file for a script's output, and add its end to a ScriptError from the block."""
    with TemporaryFile() as log:
        try:
            yield log
        except ScriptError as error:
            raise ScriptError(f"{error}{_describe_output(log)}") from error


def _describe_output(log: IO[bytes]) -> str:
    size = log.seek(0, os.SEEK_END)
    log.seek(max(size - _SHOWN_BYTES, 0))
    lines = log.read().decode(errors="replace").splitlines()[-_SHOWN_LINES:]
    if not lines:
        return ""
    indented = "\n".join(f"  {line}" for line in lines)
    heading = "The script's output ends as follows; comlad check --verbose shows all of it:"
    return f"\n\n{heading}\n{indented}"
