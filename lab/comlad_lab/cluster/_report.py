"""Wait for the end of a cluster's run, replay it, and write the report and the comparison."""

import fcntl
import json
import os
import shutil
import signal
import sys
import time
from contextlib import redirect_stdout
from io import StringIO
from pathlib import Path
from tempfile import TemporaryDirectory

from comlad.algorithms.attacks import runs_program
from comlad.config import DEVICE_ID, RESOLVED_FILE
from comlad.errors import ComladError, ConfigError
from comlad.experiment import Experiment, ExternalAttack, read_experiment_file
from comlad_lab.cluster._cli import run_comlad
from comlad_lab.cluster._server import ABSENCE_LIMIT_S
from comlad_lab.cluster._volumes import Variables, Volumes, set_aside
from comlad_lab.commands.report import ReplayOutcome, write_report
from comlad_lab.engines.replay import replay_run
from comlad_server.records import RunReader, read_summary

_POLL_S = 0.5
_MAX_COMPARED_ROUNDS = 1000
_RESULT_PATTERNS = (
    "summary.json",
    "rounds.jsonl",
    "experiment.toml",
    RESOLVED_FILE,
    "model.npy",
    "dashboard.html",
    "*.safetensors",
    "best*",
)


def report_run(volumes: Volumes, _variables: Variables) -> None:
    """Write the results to /out as its owner, and print the report.

    Raises:
        ComladError: The run has failed, or its replay gives a different model.
    """
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))  # PID 1 ignores it
    _become_owner(volumes.out)
    failure = wait_for_outcome(volumes, ABSENCE_LIMIT_S)
    if failure and read_summary(volumes.results) is None:
        raise ComladError(failure)

    experiment = read_experiment_file(volumes.plan / "experiment.toml")
    settings = json.loads((volumes.plan / "report.json").read_text("utf-8"))
    _copy_results(volumes)
    obstacle = _obstacle_to_simulation(experiment, settings["has_attacker_image"])
    if failure:
        replay: ReplayOutcome = "not replayed: the run has failed"
    elif obstacle:
        replay = f"not replayed: {obstacle}"
    else:
        replay = replay_if_possible(experiment, volumes.results, settings["data"])

    try:
        with redirect_stdout(StringIO()):  # it names a path inside the container
            write_report(volumes.results, volumes.out, replay_outcome=replay, as_json=False)
    finally:
        if (volumes.out / "report.txt").exists():
            print((volumes.out / "report.txt").read_text("utf-8"))
    if failure:
        raise ComladError(failure)

    try:
        if settings["data"] is not None:
            _compare_with_local_training(volumes, experiment, settings["data"])
        elif settings["baselines"] is not None and obstacle:
            print(f"The baselines were skipped: {obstacle}.")
        elif settings["baselines"] is not None:
            _compare_with_baselines(volumes, experiment, settings["baselines"])
    except ConfigError as error:  # the comparison is optional
        print(f"The comparison was skipped, because {error}")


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


def replay_if_possible(experiment: Experiment, results: Path, data: str | None) -> ReplayOutcome:
    """Replay a run, or explain why a different model would not indicate an error."""
    if experiment.uses_scripts:
        return "not replayed: only the devices run the training script"

    run = RunReader(results)
    for _ in run.read():  # completes the totals
        pass
    replayed = replay_run(run, data)
    if replayed.equal:
        return replayed

    was_interrupted = replayed.absences > 0 or bool(run.final_summary().resumed)
    if was_interrupted and replayed.limitation:
        return f"inconclusive: {replayed.limitation}"
    is_filter = runs_program(experiment.attack)
    if is_filter and replay_run(run, data).model_sha256 != replayed.model_sha256:
        return "inconclusive: the filter is not deterministic, because two replays differ"
    return replayed


def _obstacle_to_simulation(experiment: Experiment, has_attacker_image: bool) -> str | None:
    """The reason why this container cannot simulate the attack; None if it can."""
    if isinstance(experiment.attack, ExternalAttack):
        return "one process cannot simulate an external attacker"
    if has_attacker_image:  # it is not trusted, and this container can read all data
        return "only the attackers' containers run ATTACKER_IMAGE"
    return None


def _is_locked(path: Path) -> bool:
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
    """Copy the run's files to /out/run, and move those of a previous run out of the way."""
    out = volumes.out
    names = ("run", "comparison", "report.txt", "report.json", "dashboard.html")
    if previous := [out / name for name in names if (out / name).exists()]:
        set_aside(previous, out)

    (out / "run").mkdir()
    for pattern in _RESULT_PATTERNS:
        for path in volumes.results.glob(pattern):
            copy = shutil.copytree if path.is_dir() else shutil.copyfile
            copy(path, out / "run" / path.name)


def _compare_with_local_training(volumes: Volumes, experiment: Experiment, data: str) -> None:
    """Train each honest device alone for the same number of rounds."""
    honest = [device for device in experiment.devices.members if device not in experiment.byzantine]
    with TemporaryDirectory() as directory:
        runs = [f"{directory}/{device}" for device in honest]
        for device, run in zip(honest, runs, strict=True):
            run_comlad(
                "run",
                str(volumes.plan / "experiment.toml"),
                "--engine=inprocess",
                f"--out={run}",
                f"--data={data.replace(DEVICE_ID, str(device))}",
                "--set=devices={count=1, byzantine=0, tolerate=0}",
                "--set=aggregator={kind='mean'}",
                "--set=attack={kind='sign-flip'}",  # no device runs it; the run's may need several
                f"--set=name=device {device} alone",
            )
        title = "Accuracy on the server's held-out samples, for each honest device alone and for"
        _compare(volumes, f"{title} joint training:", *runs, str(volumes.results))


def _compare_with_baselines(volumes: Volumes, experiment: Experiment, baselines: str) -> None:
    if experiment.rounds > _MAX_COMPARED_ROUNDS:
        print(f"The baselines were skipped: the run has more than {_MAX_COMPARED_ROUNDS} rounds.")
    else:
        title = "The same experiment with other defenses, each run in one process (one seed):"
        _compare(volumes, title, baselines, "--jobs=1")


def _compare(volumes: Volumes, title: str, *arguments: str) -> None:
    comparison = volumes.out / "comparison"
    run_comlad("study", *arguments, f"--out={comparison}")
    print(title)
    print((comparison / "table.md").read_text("utf-8"))
