"""One start of the script under inspection, from its launch until it is stopped."""

import logging
import os
import subprocess
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from tempfile import TemporaryFile
from typing import IO, Any, NamedTuple, cast

from comlad.algorithms.estimators import StateVectors
from comlad.arrays.lazy import LazyVector
from comlad.arrays.tensors import Array
from comlad.errors import log_notice
from comlad.rng import device_key
from comlad.rounds.stages import ScriptResult, ScriptUpdate
from comlad.system.watchdog import watchdog
from comlad_deploy.local import script_environment
from comlad_deploy.scripts import STDERR, not_joined_notice
from comlad_device.launcher.process import ScriptError, ScriptProcess
from comlad_device.script import LoggedWarning, Message, ScriptFacts, ScriptNotes, TensorEntry
from comlad_lab.check._setup import Setup
from comlad_server.setup import PreparedRun

logger = logging.getLogger(__name__)

_JOIN_WARNING_S = 60.0
# A failure shows at most this much of the end of the script's output.
_SHOWN_LINES = 20
_SHOWN_BYTES = 2**14

Checksums = dict[str, int]  # of the global random generators of one rank, by name


class RoundInput(NamedTuple):
    """The number of a round, its flat weights and buffers, and the device's data subsets."""

    number: int
    weights: Array
    buffers: Array
    subsets: list[int]


class InspectedScript(ScriptProcess):
    """A script that describes its model and reports its warnings.

    Attributes:
        tensors: The tensors of its model; known after `inspect`.
        ranks: The number of its processes; known after `inspect`.
        warnings: The warnings that comlad has logged in the script.
        generators: For each round, the checksums of all ranks' global random generators at its end.
        first_generators: The checksums of rank 0's generators before the check first seeds them.
    """

    def __init__(self, setup: Setup, variables: Mapping[str, str], output: IO[bytes] | int) -> None:
        self._setup = setup
        self._warn_at = time.monotonic() + _JOIN_WARNING_S
        self.tensors: list[TensorEntry] = []
        self.ranks = 1
        self.warnings: list[LoggedWarning] = []
        self.generators: list[list[Checksums]] = []
        self.first_generators: Checksums = {}
        self._varied: Sequence[str] = ()
        super().__init__(
            setup.command,
            {**_environment(setup), **variables},
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            cwd=setup.directory,
            start_new_session=True,  # so that `stop` also ends the script's children
        )

    def inspect(self, initial: Path | None) -> None:
        """Wait for `comlad.join`. The script writes its weights to `initial`, unless it is None."""
        self.join_options()  # the server that they name is ignored
        self._send("inspect", initial=None if initial is None else str(initial))
        inventory = self._expect().fields
        self.tensors = [TensorEntry(*entry) for entry in inventory["tensors"]]
        self.ranks = inventory["ranks"]

    def admit(self, prepared: PreparedRun, facts: ScriptFacts, notes: ScriptNotes) -> None:
        """Let `comlad.join` return; raises ScriptError if the model does not match."""
        device = self._setup.device
        key = device_key(prepared.experiment.seed, device)
        stage = cast("ScriptUpdate", prepared.method.local)
        self.welcome(stage, device, key, facts, notes=notes, signs=prepared.script_signs)

    def train(
        self, task: RoundInput, state: StateVectors, varied: Sequence[str] = ()
    ) -> ScriptResult:
        """Run one round from the script's saved `state`; raises ScriptError if the script fails.

        The global random generators that `varied` names get a different seed than usual.
        """
        self._varied = varied
        self._task = None  # train even if the round is a repetition
        self.continue_from(state)
        weights = LazyVector.of(task.weights)
        self.start(task.number, b"", weights, task.buffers, subsets=task.subsets)
        result = self.result()
        if self.failure.done():
            raise ScriptError(self.failure.result())
        if result.change is None:
            return result
        return result._replace(change=result.change.copy())  # the next round overwrites it

    def _send(self, event: str, *vectors: Array, **fields: Any) -> None:
        if event == "round":
            fields["varied"] = list(self._varied)
        super()._send(event, *vectors, **fields)

    def _receive(self) -> Message | None:
        message = super()._receive()
        while message is not None and message.event == "observations":
            self.warnings += [LoggedWarning(*warning) for warning in message.fields["warnings"]]
            self.generators.append(message.fields["generators"])
            self.first_generators = message.fields["first_generators"]
            message = super()._receive()
        return message

    def _still_waiting(self) -> None:
        if self._channel is None and time.monotonic() > self._warn_at:
            self._warn_at = time.monotonic() + _JOIN_WARNING_S
            notice = not_joined_notice(
                "still waiting for the script to call comlad.join; comlad check --verbose shows "
                "its output",
            )
            log_notice(logger, notice)


@contextmanager
def started_script(setup: Setup, *, verbose: bool) -> Iterator[InspectedScript]:
    """Start the script, and terminate it afterwards.

    The script never receives a final model. The code after its loop therefore cannot overwrite a
    real model with the weights of a check.

    Args:
        setup: The command to start.
        verbose: Whether the script's output is shown. Otherwise its end is added to a ScriptError.
    """
    with ExitStack() as stack:
        watchdog_variables = stack.enter_context(watchdog())
        log = stack.enter_context(TemporaryFile())
        script = InspectedScript(setup, watchdog_variables, STDERR if verbose else log)
        try:
            try:
                yield script
            finally:
                script.stop("the check is over")
        except ScriptError as error:
            raise ScriptError(f"{error}{_describe_output(log)}") from error


def _environment(setup: Setup) -> dict[str, str]:
    environment = script_environment(setup.experiment, setup.device)
    # The script is alone on this machine, and is timed with the threads that it would have.
    for name in ("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS"):
        del environment[name]
    return environment | {"COMLAD_SERVER": ""}


def _describe_output(log: IO[bytes]) -> str:
    size = log.seek(0, os.SEEK_END)
    log.seek(max(size - _SHOWN_BYTES, 0))
    lines = log.read().decode(errors="replace").splitlines()[-_SHOWN_LINES:]
    if not lines:
        return ""
    indented = "\n".join(f"  {line}" for line in lines)
    heading = "The script's output ends as follows; comlad check --verbose shows all of it:"
    return f"\n\n{heading}\n{indented}"
