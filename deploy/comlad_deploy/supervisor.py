"""Run only the server of an experiment, for devices that somebody else has started."""

import logging
from collections.abc import Sequence
from pathlib import Path
from subprocess import DEVNULL
from tempfile import TemporaryDirectory

from comlad.config import RESOLVED_FILE
from comlad.errors import Notice, log_notice
from comlad.experiment import Experiment
from comlad.system.watchdog import watchdog
from comlad_deploy import _subprocesses
from comlad_deploy.local import module_command
from comlad_deploy.server_process import ProcessError
from comlad_server.records import read_summary
from comlad_server.storage.result_files import write_experiment_file

logger = logging.getLogger(__name__)

# How often the server of one run is started again after a signal has killed it.
_MAX_RESTARTS = 5


async def run_server(experiment: Experiment, directory: Path, options: Sequence[str]) -> None:
    """Run or resume an experiment, and forward the server's warnings to stderr.

    If this coroutine is cancelled, the server writes a checkpoint and exits.

    Args:
        experiment: The experiment to serve.
        directory: The output directory. It may contain an unfinished run of the experiment.
        options: Options of comlad-server. They must include --listen.

    Raises:
        ProcessError: The server failed, or was killed too often. A bad verdict is not an error.
    """
    with TemporaryDirectory(prefix="comlad-") as scratch:
        write_experiment_file(Path(scratch), experiment)
        file = Path(scratch, RESOLVED_FILE)
        command = module_command("comlad_server", "--log-level=warning", "--resume")
        command += [f"--experiment={file}", f"--out={directory}", *options]
        try:
            await _restart_if_killed(command)
        except ProcessError as error:
            summary = read_summary(directory) if error.status == 1 else None
            if summary is None or not (summary.has_judged_model and summary.error()):
                raise


async def _restart_if_killed(command: list[str]) -> None:
    """Run a server until it exits, and start it again if a signal kills it.

    Warns:
        server-restarted: A signal killed the server, which was restarted and resumes its run.
            Fix: If this recurs, check whether the machine runs out of memory.
    """
    restarts = 0
    with watchdog() as variables:
        while True:
            server = await _subprocesses.start(
                command, stdout=DEVNULL, cwd=None, variables=variables
            )
            try:
                failure = await _subprocesses.wait_for_failure(
                    server, name="the server", program="comlad-server", has_script=False
                )
            finally:
                await _subprocesses.stop([server])
            if failure is None:
                return

            was_killed = server.returncode is not None and server.returncode < 0
            if not was_killed or restarts == _MAX_RESTARTS:
                raise ProcessError(failure, status=max(server.returncode or 1, 1))
            restarts += 1
            log_notice(logger, Notice("server-restarted", f"{failure}; resuming its run"))
