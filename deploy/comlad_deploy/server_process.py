"""The server process of a run whose devices are started by comlad, on this machine or over SSH."""

import asyncio
import shutil
import signal
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from subprocess import PIPE
from tempfile import TemporaryDirectory

from comlad.config.saved import INITIAL_FILE, RESOLVED_FILE
from comlad.errors import ComladError
from comlad.experiment.experiment import Experiment
from comlad.system.programs import send_signal
from comlad.system.run_directory import RunDirectory
from comlad_deploy import subprocesses
from comlad_deploy.fork_server import ForkServer
from comlad_deploy.local import server_command
from comlad_deploy.waits import WaitLog
from comlad_server.records.events.base import Observer, parse_event
from comlad_server.records.events.startup import RunResumed, RunStarted, ServerListening
from comlad_server.records.reader import parse_summary, read_summary
from comlad_server.records.restarts import Restart
from comlad_server.records.summary import Summary
from comlad_server.storage.result_files import write_experiment_file


class ProcessError(ComladError):
    """A server or device process failed; `status` is the exit status to pass on."""

    def __init__(self, reason: str, status: int = 1) -> None:
        super().__init__(reason)
        self.status = status


class ServerProcess:
    """Starts the server, and follows its events.

    Args:
        experiment: The experiment to serve.
        directory: The output directory.
        watch: Called with each event.

    Attributes:
        owned: Tells whether the directory still belongs to the run, once the server listens.
        has_started: Whether the first round has begun.
        first_round: The number of the first round, which is positive if the run was resumed.
    """

    def __init__(self, experiment: Experiment, directory: Path, watch: Observer) -> None:
        self.directory = directory
        self.owned = RunDirectory(directory)
        self.has_started = False
        self.first_round = 0
        self._experiment = experiment
        self._watch = watch
        self._process: subprocesses.Process | None = None

    async def start(
        self,
        options: Sequence[str],
        *,
        variables: Mapping[str, str],
        fork_server: ForkServer | None,
        namespace: int | None = None,
        log: Callable[[str], None] | None = None,
    ) -> int:
        """Start the server, and return its port.

        Args:
            options: Options of comlad-server. They must include --listen.
            variables: Additional environment variables.
            fork_server: Starts the process if possible.
            namespace: The holder PID of a network namespace to run in.
            log: Receives each line of the server's stderr.

        Raises:
            ProcessError: The server refused to start. The output directory is then unchanged.
        """
        with TemporaryDirectory(prefix="comlad-") as scratch:
            write_experiment_file(Path(scratch), self._experiment)
            if self._experiment.script_model is not None:  # the server copies it to its results
                _link_or_copy(self._experiment.script_model, Path(scratch, INITIAL_FILE))
            file = Path(scratch, RESOLVED_FILE)
            self._process = process = await subprocesses.start(
                server_command(file, self.directory, options),
                stdout=PIPE,
                cwd=None,
                variables={**variables, "COMLAD_STARTS_SCRIPTS": "1"},
                namespace=namespace,
                fork_server=fork_server,
                name="comlad-server",
            )
            failure = subprocesses.wait_for_failure(
                process, name="the server", program="comlad-server", has_script=False, log=log
            )
            self._exit = asyncio.create_task(failure)

            assert process.stdout is not None
            self._events = (parse_event(line) async for line in process.stdout)
            event = await anext(self._events, None)

        if event is None:
            await self._check_exit()
            raise ProcessError("the server exited before the run started")
        assert isinstance(event, ServerListening)
        self.owned = RunDirectory(self.directory)
        self._watch(event)
        return int(event.address.rpartition(":")[2])

    async def pass_events(self) -> None:
        """Pass on the events until the server exits, and warn about long waits."""
        waits = WaitLog(self._experiment.devices.participants)
        async for event in self._events:
            match event:
                case RunStarted():
                    self.has_started = True
                case RunResumed(Restart(round=round)):
                    # A finished run has no `RunStarted` event.
                    self.has_started = round >= self._experiment.rounds
                    self.first_round = round
            waits.observe(event, time.monotonic())
            self._watch(event)

    async def wait(self) -> bool:
        """Wait for the server to exit. Return False if it has not offered a final model.

        Raises:
            ProcessError: The server failed. A bad verdict on the model is not a failure.
        """
        summary = read_summary(self.directory) if self.owned.is_ours() else None
        if summary is not None and summary.has_judged_model and summary.error():
            await self._exit  # its status is 1, but the results are complete
            return summary.stopped is None  # otherwise the run has diverged
        await self._check_exit()
        return True

    def summary(self) -> Summary:
        """The summary of the run.

        Raises:
            ComladError: The server has written none.
            OSError: The directory no longer belongs to the run.
        """
        summary = parse_summary(self.owned.checked())
        if summary is None:
            raise ComladError(f"the server has not written {self.directory / 'summary.json'}")
        return summary

    def terminate(self) -> None:
        """Ask the server to stop, without waiting for it."""
        assert self._process is not None
        if self._process.returncode is None:
            send_signal(self._process.pid, signal.SIGTERM)

    async def stop(self) -> None:
        """Stop the server, which then writes its results. If cancelled, kill it."""
        if self._process is not None:
            await subprocesses.stop([self._process])

    async def _check_exit(self) -> None:
        reason = await self._exit
        if reason is not None:
            assert self._process is not None
            status = max(self._process.returncode or 1, 1)  # a signal gives a negative return code
            raise ProcessError(reason, status)


def _link_or_copy(source: Path, target: Path) -> None:
    with suppress(OSError):  # on Windows, ordinary users cannot create symbolic links
        target.symlink_to(source)
    if not target.is_symlink():  # Wine reports success without creating the link
        shutil.copyfile(source, target)
