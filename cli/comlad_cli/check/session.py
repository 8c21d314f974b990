"""One start of the script under inspection, from its launch until it is stopped."""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import IO, Any, NamedTuple, cast

from comlad.algorithms.estimators import StateVectors
from comlad.arrays.lazy import LazyVector
from comlad.arrays.tensors import Array
from comlad.rng import device_key
from comlad.rounds.stages.scripts import ScriptResult, ScriptUpdate
from comlad.system.watchdog import watchdog
from comlad_cli.check.setup import Setup
from comlad_deploy.local import script_environment
from comlad_deploy.script_model import StandaloneScript, captured_output
from comlad_deploy.subprocesses import STDERR
from comlad_device.launcher.process import ScriptError
from comlad_device.script.channel import Message
from comlad_device.script.inspection import LoggedWarning
from comlad_device.script.notes import ScriptNotes
from comlad_device.script.run_description import RunDescription
from comlad_server.setup.prepared import PreparedRun

Checksums = dict[str, int]  # of the global random generators of one rank, by name


class RoundInput(NamedTuple):
    """The number of a round, its flat weights and buffers, and the device's data subsets."""

    number: int
    weights: Array
    buffers: Array
    subsets: list[int]


class InspectedScript(StandaloneScript):
    """A script that describes its model and reports its warnings.

    Attributes:
        warnings: The warnings that comlad has logged in the script.
        generators: For each round, the checksums of all ranks' global random generators at its end.
        first_generators: The checksums of rank 0's generators before the check first seeds them.
    """

    def __init__(self, setup: Setup, variables: Mapping[str, str], output: IO[bytes] | int) -> None:
        self._setup = setup
        self.warnings: list[LoggedWarning] = []
        self.generators: list[list[Checksums]] = []
        self.first_generators: Checksums = {}
        self._varied: Sequence[str] = ()
        environment = {**_environment(setup), **variables}
        super().__init__(setup.command, environment, directory=setup.directory, output=output)

    def admit(
        self,
        prepared: PreparedRun,
        description: RunDescription,
        notes: ScriptNotes,
        files_home: Path,
    ) -> None:
        """Let `comlad.join` return; raises ScriptError if the model does not match."""
        device = self._setup.device
        key = device_key(prepared.experiment.seed, device)
        stage = cast("ScriptUpdate", prepared.method.local)
        self.welcome(
            stage,
            device,
            key,
            description,
            notes=notes,
            files_home=files_home,
            signs=prepared.script_signs,
        )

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


@contextmanager
def started_script(setup: Setup, *, verbose: bool) -> Iterator[InspectedScript]:
    """Start the script, and terminate it afterwards.

    The script never receives a final model. The code after its loop therefore cannot overwrite a
    real model with the weights of a check.

    Args:
        setup: The command to start.
        verbose: Whether the script's output is shown. Otherwise its end is added to a ScriptError.
    """
    with watchdog() as watchdog_variables, captured_output() as log:
        script = InspectedScript(setup, watchdog_variables, STDERR if verbose else log)
        try:
            yield script
        finally:
            script.stop("the check is over")


def _environment(setup: Setup) -> dict[str, str]:
    environment = script_environment(setup.experiment, setup.device)
    # The script is alone on this machine, and is timed with the threads that it would have.
    for name in ("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS"):
        del environment[name]
    return environment
