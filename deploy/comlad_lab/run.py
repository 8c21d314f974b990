"""`comlad run`: run an experiment on one of the engines."""

import json
import logging
import shutil
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal

from comlad.attacks import StatefulAttack
from comlad.config import error_context, require
from comlad.engine import local_group
from comlad.errors import ConfigError
from comlad.estimators import ESTIMATORS, can_recover_fully, keeps_device_state
from comlad.experiment import (
    Prepared,
    describe_participants,
    prepare,
    process_groups,
    read_experiment_file,
    run_warnings,
    with_device_data,
)
from comlad.problems import NeuralNetwork
from comlad.runs import Participation, check_steps
from comlad_deploy.networks import Network
from comlad_deploy.processes import run_processes
from comlad_lab.inprocess import has_large_device_states, run_inprocess
from comlad_lab.interrupts import defer_interrupts, run_until_signal
from comlad_lab.progress import progress
from comlad_lab.replay import describe_decoding, participation_in, undecoded_in, with_recorded_data
from comlad_lab.text import describe_summary
from comlad_lab.view.browser import open_browser
from comlad_lab.view.track import tracked
from comlad_lab.view.trackers import Kind, check_installed
from comlad_server.checkpoints import (
    Checkpoints,
    drop_sent_model,
    find_checkpoint,
    with_checkpoint_scales,
)
from comlad_server.dashboard import Dashboard
from comlad_server.output_directory import check_no_results, default_directory, finished_summary
from comlad_server.result_files import Results

__all__ = ["CheckpointOptions", "Engine", "run_file", "run_prepared"]

logger = logging.getLogger(__name__)

Engine = Literal["processes", "inprocess"]

_PAGE = "127.0.0.1:0"
# With the checkpoints, which a new run in the same directory removes.
_DEVICE_STATES = Path("checkpoints", "devices")


@dataclass(frozen=True, slots=True)
class CheckpointOptions:
    """Where a run resumes, and how often it writes a checkpoint.

    Args:
        resume: Whether to resume the run in the output directory, if there is one.
        resume_from: The checkpoint to resume from; None: the newest.
        every: Rounds between two checkpoints.
    """

    resume: bool = False
    resume_from: Path | None = None
    every: int = 50

    def __post_init__(self) -> None:
        require(self.every >= 1, "--checkpoint-every", self.every, "must be at least 1")

    @property
    def arguments(self) -> list[str]:
        """The same as command-line options of comlad-server."""
        arguments = ["--checkpoint-every", str(self.every)]
        if self.resume:
            arguments.append("--resume")
        if self.resume_from is not None:
            arguments += ["--resume-from", str(self.resume_from)]
        return arguments


def run_file(
    path: Path,
    *,
    engine: Engine,
    per_process: int,
    assignments: Sequence[str],
    data: str | None,
    report: bool,
    out: Path | None,
    as_json: bool,
    participation: Path | None,
    checkpoint_options: CheckpointOptions,
    track: Kind | None,
    in_browser: bool,
    overwrite: bool = False,
) -> None:
    """Run an experiment file and print its summary."""
    require(per_process >= 1, "--per-process", per_process, "must be at least 1")
    if track is not None:
        check_installed(track, "--track")
    experiment = read_experiment_file(path, assignments)
    with error_context(f"{path}:"):
        prepared = prepare(experiment)
    directory = out or default_directory(
        experiment.name, resume=checkpoint_options.resume, overwrite=overwrite
    )
    if checkpoint_options.resume:
        prepared = with_checkpoint_scales(directory, prepared, checkpoint_options.resume_from)
    attended = undecoded = None
    if participation is not None:
        if engine != "inprocess":
            raise ConfigError(f"--replay {participation}: must be used with --engine inprocess")
        with error_context("--replay"):
            attended = participation_in(participation, experiment.devices.count, experiment.rounds)
        undecoded = undecoded_in(participation, experiment.rounds) if prepared.decoder else None
    reporting = frozenset[int]()
    if report:
        if engine != "processes" or data is None:
            raise ConfigError("--report: must be with --data, and without --engine inprocess")
        honest, _ = process_groups(experiment.devices, experiment.seed, per_process)
        reporting = frozenset(device for ids in honest for device in ids)
    if data is not None and attended is not None:
        prepared = with_recorded_data(prepared, data, attended)
    elif data is not None:
        prepared = with_device_data(prepared, data, reporting)
    prepared.check_device_data()
    # A recorded run has the weights that its devices stated.
    weight_warnings = prepared.check_weights() if attended is None else []
    for warning in (*run_warnings(prepared), *weight_warnings):
        logger.warning("%s", warning)
    if not as_json:
        _print_setting(prepared)
    with tracked(track, directory, hidden=as_json) as start_tracker:
        is_slow = isinstance(experiment.problem, NeuralNetwork)
        with progress(experiment.name, experiment.rounds, as_json, is_slow) as show:

            def watch(event: dict[str, Any]) -> None:
                start_tracker()
                if event["event"] == "page":
                    if not as_json:
                        print(f"page: {event['url']}", flush=True)
                    open_browser(event["url"])
                show(event)

            summary = run_prepared(
                prepared,
                directory,
                engine,
                per_process,
                watch,
                participation=attended,
                checkpoint_options=checkpoint_options,
                has_page=in_browser,
                overwrite=overwrite,
            )
        if undecoded is not None:
            _warn_of_other_decoding(undecoded, directory, experiment.rounds)
        print(json.dumps(summary, indent=2) if as_json else describe_summary(summary, directory))
    check_steps(summary)


def run_prepared(
    prepared: Prepared,
    directory: Path,
    engine: Engine,
    per_process: int,
    watch: Callable[[dict[str, Any]], None],
    *,
    network: Network | None = None,
    participation: Sequence[Participation] | None = None,
    checkpoint_options: CheckpointOptions | None = None,
    has_page: bool = False,
    overwrite: bool = False,
) -> dict[str, Any]:
    """Run an experiment; returns the contents of summary.json.

    Args:
        directory: Where the results are written.
        per_process: Number of devices in a process.
        watch: Called with the run's events.
        network: The links of the device processes; None: loopback.
        participation: The missing and rejected replies of each round of an earlier run, to repeat
            it with the in-process engine.
        checkpoint_options: None: write no checkpoints, and resume no earlier run.
        has_page: Whether browsers of this machine can show the run; an event has the URL.
        overwrite: Replace existing results instead of raising an error.
    """
    resume = checkpoint_options is not None and checkpoint_options.resume
    resume_from = None if checkpoint_options is None else checkpoint_options.resume_from
    if resume and resume_from is None and (summary := finished_summary(directory, prepared)):
        logger.warning("the run in %s has already finished; keeping its results", directory)
        return summary
    resumed = find_checkpoint(directory, prepared, resume_from) if resume else None
    if not overwrite:
        check_no_results(directory, resumed, resume=resume)
    if engine == "processes":
        del resumed  # the server reads the checkpoint itself
        arguments, state = ["--checkpoint-every", "0"], None
        if checkpoint_options is not None:
            arguments, state = checkpoint_options.arguments, directory / _DEVICE_STATES
        if overwrite:
            arguments.append("--overwrite")
        if has_page:
            arguments += ["--page", _PAGE]

        def observe(event: dict[str, Any]) -> None:
            if event["event"] == "resumed" and not (directory / _DEVICE_STATES).exists():
                _warn_of_lost_states(prepared, event["round"])
            watch(event)

        summary = run_until_signal(
            run_processes(
                prepared,
                directory,
                per_process,
                observe,
                network,
                server_options=arguments,
                state=state,
            )
        )
        _drop_large_states(prepared, directory, summary)
        return summary
    local_group(prepared)  # refuses `[attack] command` before anything is written
    checkpoints = None
    if checkpoint_options is not None:
        checkpoints = Checkpoints(directory, prepared, checkpoint_options.every)
    if resumed is not None and not resumed.snapshot.device_states():
        _warn_of_lost_states(prepared, resumed.snapshot.round)
    with (
        ExitStack() as page_end,  # after the others, so that an interrupt ends it at once
        defer_interrupts() as check_signals,
        Results(directory, prepared.experiment, resumed, resume, overwrite=overwrite) as results,
    ):
        if has_page:
            page = Dashboard(_PAGE)
            page_end.enter_context(page.served(directory))
            watch({"event": "page", "url": page.url})
        summary = run_inprocess(
            prepared,
            results,
            per_process,
            watch,
            participation=participation,
            checkpoints=checkpoints,
            resumed=resumed,
            before_round=check_signals,
        )
        _drop_large_states(prepared, directory, summary)
        return summary


def _drop_large_states(prepared: Prepared, directory: Path, summary: dict[str, Any]) -> None:
    """Delete the devices' states and their model from a finished run, if they are large."""
    if "stopped" not in summary and has_large_device_states(prepared):
        shutil.rmtree(directory / _DEVICE_STATES, ignore_errors=True)
        drop_sent_model(directory, summary["rounds"])


def _print_setting(prepared: Prepared) -> None:
    if description := prepared.describe_data():
        print(f"data: {description}", flush=True)
    if participants := describe_participants(prepared.experiment.devices):
        print(f"devices: {participants}", flush=True)
    for line in prepared.describe_privacy():
        print(f"privacy: {line}", flush=True)


def _warn_of_other_decoding(undecoded: Sequence[int], directory: Path, rounds: int) -> None:
    """Warn unless the run in a directory failed to decode the same rounds as the one it repeats."""
    if difference := describe_decoding(undecoded, undecoded_in(directory / "rounds.jsonl", rounds)):
        logger.warning("%s", difference)


def _warn_of_lost_states(prepared: Prepared, round: int) -> None:
    """Warn of the states that new devices lack when a run is resumed after so many rounds."""
    experiment, lost = prepared.experiment, []
    estimator, attack = experiment.estimator, experiment.attack
    if not can_recover_fully(estimator):
        lost.append(f"[estimator] {ESTIMATORS.kind_of(estimator)}")
    simulates = getattr(attack, "uses_honest_vectors", False) and keeps_device_state(estimator)
    if experiment.devices.byzantine_count and (simulates or isinstance(attack, StatefulAttack)):
        lost.append("[attack]")
    hint = "a run that begins and resumes with --engine inprocess loses nothing"
    if has_large_device_states(prepared):
        hint = "a state of this size is kept only until the last round, and for the same --engine"
    if lost and round < experiment.rounds:
        logger.warning(
            "resumed after %d rounds without the devices' state of %s, so the model can differ "
            "from that of an uninterrupted run; %s",
            round,
            " and ".join(lost),
            hint,
        )
