"""Wait for the end of a cluster's run, replay it, and write the report and the comparison."""

import json
import os
import shutil
import signal
import sys
import time
from contextlib import redirect_stdout
from io import StringIO
from pathlib import Path
from textwrap import fill

from comlad.algorithms.attacks import runs_program
from comlad.config.saved import RESOLVED_FILE
from comlad.errors import ComladError
from comlad.experiment.experiment import Experiment
from comlad.experiment.files import read_experiment_file
from comlad.system.files import device_directory
from comlad_cli.commands.report import ReplayOutcome, write_report
from comlad_cli.compose.baselines import can_simulate_attack, simulate_baselines
from comlad_cli.compose.server import ABSENCE_LIMIT_S
from comlad_cli.compose.volumes import Variables, Volumes, set_aside
from comlad_cli.engines.replay import replay_run
from comlad_cli.output.tables import Table
from comlad_server.monitoring.console.closing import closing_lines
from comlad_server.monitoring.dashboard.baselines import BASELINES_FILE, compare_with_baselines
from comlad_server.monitoring.dashboard.contents import write_dashboard
from comlad_server.records.reader import RunReader, read_summary
from comlad_server.storage.result_files import write_summary
from comlad_server.storage.run_file import RUN_FILE

_POLL_S = 0.5
_LINE_WIDTH = 80
_STATE = Path("/state/comlad")  # the state directory of a device's container
_RESULT_PATTERNS = (
    "summary.json",
    "rounds.jsonl",
    "experiment.toml",
    RESOLVED_FILE,
    "model.npy",
    RUN_FILE,
    BASELINES_FILE,
    "*.safetensors",
    "best*",
)


def report_run(volumes: Volumes, variables: Variables) -> None:
    """Write the results to /out as its owner, and print the outcome and the comparison.

    Raises:
        ComladError: The run has failed, or its replay gives a different model.
    """
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))  # PID 1 ignores it
    _become_owner(volumes.out)
    settings = json.loads((volumes.plan / "report.json").read_text("utf-8"))
    omissions = simulate_baselines(volumes)

    failure = wait_for_outcome(volumes, ABSENCE_LIMIT_S)
    if failure and read_summary(volumes.results) is None:
        raise ComladError(failure)

    experiment = read_experiment_file(volumes.plan / "experiment.toml")
    _copy_results(volumes)
    if experiment.uses_scripts:
        _name_device_directories(volumes.out / "run", experiment, host_out=variables.get("OUT"))
    can_attack = can_simulate_attack(experiment, settings["has_attacker_image"])
    if failure:
        replay: ReplayOutcome = "not replayed: the run has failed"
    elif experiment.uses_scripts or not can_attack:
        replay = "not replayed: only the devices run scripts, external attackers and ATTACKER_IMAGE"
    else:
        replay = replay_if_possible(experiment, volumes.results)

    run = RunReader.of_all_rounds(volumes.out / "run")
    _print_outcome(run, replay)
    with redirect_stdout(StringIO()):  # the details are only for report.txt
        write_report(volumes.results, volumes.out, replay_outcome=replay, as_json=False)
    if failure:
        raise ComladError(failure)

    _print_baselines(run)
    for sentence in omissions:
        print(sentence)

    # Unlike the dashboard of `write_report`, this one also has the curves of the other runs.
    summaries = sorted((volumes.out / "comparison").glob("*/summary.json"))
    write_dashboard(run.directory, *(file.parent for file in summaries), out=volumes.out)


def wait_for_outcome(volumes: Volumes, absence_limit_s: float) -> str:
    """Wait until the run is over; return the reason for its failure, or "" if it has succeeded."""
    last_seen = time.monotonic()
    while not volumes.outcome.exists():
        if _is_locked(volumes.server_lock):
            last_seen = time.monotonic()
        elif time.monotonic() - last_seen >= absence_limit_s:
            problem = f"the server has not been running for {absence_limit_s:g} s"
            raise ComladError(f"{problem}; resume the run with docker compose up")
        time.sleep(_POLL_S)
    return volumes.outcome.read_text("utf-8")


def replay_if_possible(experiment: Experiment, results: Path) -> ReplayOutcome:
    """Replay a run, or explain why a different model would not indicate an error."""
    run = RunReader.of_all_rounds(results)
    replayed = replay_run(run)
    if replayed.equal:
        return replayed

    was_interrupted = replayed.absences > 0 or bool(run.final_summary().resumed)
    if was_interrupted and replayed.limitation:
        return f"inconclusive: {replayed.limitation}"
    is_filter = runs_program(experiment.attack)
    if is_filter and replay_run(run).model_sha256 != replayed.model_sha256:
        return "inconclusive: the filter is not deterministic, because two replays differ"
    return replayed


def _print_outcome(run: RunReader, replay: ReplayOutcome) -> None:
    """Print the closing lines. The server has logged the warnings, and demo.sh knows the path."""
    *lines, _path = closing_lines(run.final_summary(), run.directory)
    print("", *lines, f"  replay    {replay}", "", sep="\n")


def _print_baselines(run: RunReader) -> None:
    comparison = compare_with_baselines(run, run.status())
    if comparison is None:
        return

    rows = []
    for row in comparison.rows:
        size = "–" if row.round_bytes is None else f"{row.round_bytes:,.0f} B"
        saving = "–" if row.saving is None else f"{row.saving:.1f}×"
        rows.append([row.label, row.score_text, size, saving])
    print(Table(["method", comparison.metric, "payload", "saving"], rows).to_text())
    print(fill(comparison.note, _LINE_WIDTH), end="\n\n")


def _is_locked(path: Path) -> bool:
    import fcntl  # missing on Windows, where pytest also imports this module

    with path.open() as file:
        try:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            return True
    return False


def _become_owner(directory: Path) -> None:
    """Continue as the owner of a directory, who can then read and delete the new files."""
    owner = directory.stat()
    if os.getuid() == 0 and owner.st_uid != 0:
        os.setgroups([])
        os.setgid(owner.st_gid)
        os.setuid(owner.st_uid)


def _copy_results(volumes: Volumes) -> None:
    """Copy the run and its baselines to /out, and move previous results out of the way."""
    out = volumes.out
    names = ("run", "comparison", "report.txt", "report.json", "dashboard.html")
    if previous := [out / name for name in names if (out / name).exists()]:
        set_aside(previous, out)

    _copy_run(volumes.results, out / "run")
    for summary in volumes.comparison.glob("*/summary.json"):
        _copy_run(summary.parent, out / "comparison" / summary.parent.name)


def _name_device_directories(run: Path, experiment: Experiment, *, host_out: str | None) -> None:
    """Add each honest device's `run.directory` to the summary in `run`.

    Args:
        host_out: The path of /out on the host, if demo.sh will fill these folders before it deletes
            the volumes. Otherwise, the summary names the paths in the containers.
    """
    summary = read_summary(run)
    assert summary is not None
    run_id = summary.run_id or ""
    honest = set(experiment.devices.members) - set(experiment.byzantine)

    folders = {}
    for device in honest:
        if host_out is None:
            folders[device] = f"device-{device}:{device_directory(_STATE, run_id, device)}"
        else:
            device_directory(run, run_id, device).mkdir(parents=True)
            folders[device] = str(device_directory(Path(host_out, run.name), run_id, device))
    write_summary(run, summary.with_device_directories(folders))


def _copy_run(source: Path, target: Path) -> None:
    target.mkdir(parents=True)
    for pattern in _RESULT_PATTERNS:
        for path in source.glob(pattern):
            copy = shutil.copytree if path.is_dir() else shutil.copyfile
            copy(path, target / path.name)
