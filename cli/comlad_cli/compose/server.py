"""Run the server of a Compose cluster, print its progress, and record how the run ended.

Docker restarts the container only if the server was killed. A server that gives up by itself has
failed, so the container exits with 0, and the report fails instead.
"""

import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterable

from comlad.config.arguments import split_address
from comlad.config.saved import RESOLVED_FILE
from comlad.config.toml import read_toml
from comlad.errors import ComladError
from comlad.system.files import write_file
from comlad_cli.compose.volumes import Variables, Volumes
from comlad_cli.output.progress import metric_texts
from comlad_server.monitoring.dashboard.process import Dashboard
from comlad_server.records.events.base import Event, parse_event
from comlad_server.records.events.defense import RollbackDecided
from comlad_server.records.events.shutdown import RunFinished
from comlad_server.records.events.startup import RunResumed
from comlad_server.records.events.training import RoundProgress
from comlad_server.records.reader import read_summary
from comlad_server.records.restarts import Restart

SERVER_ADDRESS = "server:5757"
# How long the other containers wait for a server that is not running.
ABSENCE_LIMIT_S = 120
_PROGRESS_INTERVAL_S = 5.0


def run_server(volumes: Volumes, variables: Variables) -> None:
    """Start or resume the run. Reads the optional variables TABLE, METRICS and DASHBOARD.

    With KEEP_DASHBOARD, the dashboard outlives the run, until the container is stopped.
    """
    if not volumes.outcome.exists():  # otherwise the container was restarted after the run
        _train(volumes, variables)
    if variables.get("KEEP_DASHBOARD") and (volumes.results / "rounds.jsonl").exists():
        _serve_results(volumes, variables["DASHBOARD"])


def _serve_results(volumes: Volumes, address: str) -> None:
    """Take over the address of the server's dashboard, to which open pages reconnect."""
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
    dashboard = Dashboard(address, is_public=True)
    with dashboard.served(None, volumes.results):
        dashboard.wait()


def _train(volumes: Volumes, variables: Variables) -> None:
    # With this variable, the results record the commands of the scripts and of the attack.
    environment = {**variables, "COMLAD_STARTS_SCRIPTS": "1"}
    environment["COMLAD_LOCAL_DEVICES"] = "containers"
    command = server_command(volumes, variables)
    signals = []

    def forward(number: int, _: object) -> None:
        signals.append(number)
        server.terminate()

    import fcntl  # missing on Windows, where pytest also imports this module

    with volumes.server_lock.open() as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        with subprocess.Popen(command, env=environment, stdout=subprocess.PIPE) as server:
            signal.signal(signal.SIGTERM, forward)
            signal.signal(signal.SIGINT, forward)
            assert server.stdout is not None
            _follow(map(parse_event, server.stdout), volumes)

        if volumes.outcome.exists():
            return
        if signals:
            sys.exit(128 + signals[0])
        if server.returncode < 0:
            sys.exit(128 - server.returncode)
        write_file(volumes.outcome, "the run has failed; see the server's log")


def server_command(volumes: Volumes, variables: Variables) -> list[str]:
    command = [
        "comlad-server",
        f"--experiment={volumes.plan / RESOLVED_FILE}",
        "--listen=0.0.0.0:5757",
        f"--keys={volumes.keys}",
        f"--out={volumes.results}",
        "--resume",
        "--json",
        "--log-level=warning",
        "--count-link",  # the devices' network carries nothing but this run
    ]
    if table := variables.get("TABLE"):
        command.append(f"--table={table}")
    if metrics := variables.get("METRICS"):
        command.append(f"--metrics={metrics}")
    if dashboard := variables.get("DASHBOARD"):
        command += [f"--dashboard={dashboard}", "--dashboard-public"]
    return command


def _follow(events: Iterable[Event], volumes: Volumes) -> None:
    """Print the progress, and record the outcome as soon as the results are complete."""
    rounds = read_toml(volumes.plan / "experiment.toml")["rounds"]
    discarded = 0  # the rounds that rollbacks have undone
    next_line_s = 0.0
    for event in events:
        match event:
            case RunResumed(Restart(round=round, again=0)):  # otherwise the server warns
                print(f"resuming at round {round}")
            case RollbackDecided():
                discarded += event.record.discarded
            case RoundProgress(round=round) if time.monotonic() >= next_line_s:
                next_line_s = time.monotonic() + _PROGRESS_INTERVAL_S
                # A rollback is announced before the round that it also discards.
                kept = max(round + 1 - discarded, 0)
                texts = [f"round {kept} of {rounds}"]
                texts += metric_texts(event).values()
                print(", ".join(texts))
            case RunFinished():  # the server may still wait for absent devices
                print("training has finished")
                summary = read_summary(volumes.results)
                error = None if summary is None else summary.error()
                write_file(volumes.outcome, "" if error is None else f"the run has failed; {error}")


def wait_for_server(_volumes: Volumes, _variables: Variables) -> None:
    """Return once the server accepts connections, because an external device may not retry."""
    deadline = time.monotonic() + ABSENCE_LIMIT_S
    while time.monotonic() < deadline:
        try:
            socket.create_connection(split_address(SERVER_ADDRESS), timeout=5).close()
        except OSError:
            time.sleep(0.2)
        else:
            return
    raise ComladError(f"no server at {SERVER_ADDRESS} for {ABSENCE_LIMIT_S} seconds; see its log")
