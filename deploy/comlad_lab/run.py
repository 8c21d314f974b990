"""`comlad run`: run an experiment in this process, or as a server and device processes."""

import json
import logging
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import astuple, dataclass
from itertools import chain
from pathlib import Path
from typing import Any, Literal

from comlad.attacks import StatefulAttack
from comlad.config import error_context, require
from comlad.engine import describe_participants, process_groups
from comlad.errors import ConfigError
from comlad.estimators import ESTIMATORS
from comlad.experiment import (
    Prepared,
    describe_filled_in,
    prepare,
    read_experiment_file,
    run_warnings,
    with_device_data,
)
from comlad.problems import NeuralNetwork
from comlad.runs import Participation, check_steps
from comlad_deploy.processes import Watch, run_processes
from comlad_lab.inprocess import has_large_device_states, run_inprocess
from comlad_lab.interrupts import defer_interrupts, run_until_signal
from comlad_lab.progress import progress
from comlad_lab.replay import describe_decoding, participation_in, undecoded_in, with_recorded_data
from comlad_lab.scripts import running_scripts
from comlad_lab.text import describe_summary
from comlad_lab.view.browser import open_browser
from comlad_lab.view.track import Kind, check_installed, tracked
from comlad_server.checkpoint_files import DEVICE_STATES, drop_sent_model, remove_device_states
from comlad_server.checkpoints import Checkpoints, find_checkpoint, with_checkpoint_scales
from comlad_server.dashboard import Dashboard
from comlad_server.output_directory import check_no_results, default_directory, finished_summary
from comlad_server.result_files import Results

logger = logging.getLogger(__name__)

Engine = Literal["processes", "inprocess"]

_DASHBOARD_ADDRESS = "127.0.0.1:0"


@dataclass(frozen=True, slots=True)
class CheckpointOptions:
    """The checkpoint options of `comlad run`. With `every = 0`, no checkpoints are written."""

    resume: bool = False
    resume_from: Path | None = None
    every: int = 50


NO_CHECKPOINTS = CheckpointOptions(every=0)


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
    replay: Path | None,
    resume: bool,
    resume_from: Path | None,
    checkpoint_every: int,
    track: Kind | None,
    in_browser: bool,
    overwrite: bool,
    keys: Path | None,
) -> None:
    """Run an experiment file and print its summary."""
    require(per_process >= 1, "--per-process", per_process, "must be at least 1")
    require(checkpoint_every >= 1, "--checkpoint-every", checkpoint_every, "must be at least 1")
    resume = resume or resume_from is not None
    if track is not None:
        check_installed(track, "--track")
    experiment = read_experiment_file(path, assignments)
    with error_context(f"{path}:"):
        prepared = prepare(experiment)
    directory = out or default_directory(experiment.name, resume=resume, overwrite=overwrite)
    if resume:
        prepared = with_checkpoint_scales(directory, prepared, resume_from)
    recorded = undecoded = None
    if replay is not None:
        if engine != "inprocess":
            message = "--replay requires --engine inprocess"
            raise ConfigError(message, key="--replay", code="conflict")
        with error_context("--replay"):
            recorded = participation_in(replay, experiment.devices.count, experiment.rounds)
        undecoded = undecoded_in(replay, experiment.rounds)
    if report and data is None:
        message = "--report requires --data"
        raise ConfigError(message, key="--report", code="conflict")
    if keys is not None and engine != "processes":
        raise ConfigError("--keys requires --engine processes", key="--keys", code="conflict")
    if data is not None and recorded is not None:
        prepared = with_recorded_data(prepared, data, recorded)
    elif data is not None:
        prepared = with_local_data(prepared, data, report=report)
    check_and_warn(prepared, is_replay=recorded is not None)
    if not as_json:
        _print_setup(prepared)
    with tracked(track, directory, hidden=as_json) as start_tracker:
        is_slow = isinstance(experiment.problem, NeuralNetwork) or experiment.uses_scripts
        with progress(experiment.name, experiment.rounds, as_json, is_slow) as show:

            def watch(event: dict[str, Any]) -> None:
                start_tracker()
                if event["event"] == "page":
                    if not as_json:
                        print(f"dashboard: {event['url']}", flush=True)
                    open_browser(event["url"])
                show(event)

            summary = run_prepared(
                prepared,
                directory,
                engine,
                per_process,
                watch,
                participation=recorded,
                checkpoint_options=CheckpointOptions(resume, resume_from, checkpoint_every),
                dashboard=in_browser,
                overwrite=overwrite,
                keys=keys,
            )
        if undecoded is not None:
            replayed = undecoded_in(directory / "rounds.jsonl", experiment.rounds)
            if difference := describe_decoding(undecoded, replayed):
                logger.warning("%s", difference)
        print(json.dumps(summary, indent=2) if as_json else describe_summary(summary, directory))
    check_steps(summary)


def with_local_data(prepared: Prepared, data: str, *, report: bool) -> Prepared:
    """Load the devices' own data; with `report`, honest devices hold out samples to report on."""
    honest, _ = process_groups(prepared.experiment.devices, prepared.experiment.seed, 1)
    return with_device_data(prepared, data, frozenset(chain(*honest) if report else ()))


def check_and_warn(prepared: Prepared, *, is_replay: bool = False) -> None:
    """Raise ConfigError if the run cannot start on this machine, and log its warnings."""
    prepared.check_device_data()
    weights = [] if is_replay else prepared.check_weights()  # a replay uses the recorded weights
    for warning in (*run_warnings(prepared), *weights):
        logger.warning("%s", warning)


def run_prepared(
    prepared: Prepared,
    directory: Path,
    engine: Engine,
    per_process: int = 1,
    watch: Watch = lambda _: None,
    *,
    participation: Sequence[Participation] | None = None,
    checkpoint_options: CheckpointOptions = NO_CHECKPOINTS,
    dashboard: bool = False,
    overwrite: bool = False,
    keys: Path | None = None,
    strict: bool = False,
) -> dict[str, Any]:
    """Run an experiment, write its results to `directory`, and return its summary.

    Args:
        watch: Called with each event of the run.
        participation: The missing and rejected replies of a recorded run, for an in-process replay.
        dashboard: Serve the dashboard on localhost; the "page" event contains its URL.
        keys: The directory of `comlad keys`; enables mutual TLS between the processes.
        strict: End the run if the training script of any device fails.
    """
    if dashboard:
        Dashboard.check_platform()  # before anything is written
    resume, resume_from, every = astuple(checkpoint_options)
    if resume and resume_from is None and (summary := finished_summary(directory, prepared)):
        logger.warning("the run in %s has already finished; keeping its results", directory)
        return summary
    resumed = find_checkpoint(directory, prepared, resume_from) if resume else None
    if not overwrite:
        check_no_results(directory, resumed, resume=resume)
    if engine == "processes":
        del resumed  # the server reads the checkpoint itself
        options = [f"--checkpoint-every={every}"]
        options += ["--resume"] * resume + ["--overwrite"] * overwrite
        options += [f"--resume-from={resume_from}"] if resume_from else []
        # A server on emulated links cannot be reached, so this process serves its dashboard.
        is_emulated, pages = prepared.experiment.network is not None, ExitStack()
        options += [f"--page={_DASHBOARD_ADDRESS}"] if dashboard and not is_emulated else []
        state = directory.absolute() / DEVICE_STATES if every else None

        def observe(event: dict[str, Any]) -> None:
            if event["event"] == "resumed" and not (directory / DEVICE_STATES).exists():
                _warn_of_lost_states(prepared, event["round"])
            watch(event)
            if event["event"] == "listening" and dashboard and is_emulated:
                _serve_dashboard(pages, directory, watch)

        work = run_processes(
            prepared,
            directory,
            per_process,
            observe,
            server_options=options,
            state=state,
            keys=keys,
            strict=strict,
        )
        with pages:
            summary = run_until_signal(work)
        _drop_large_states(prepared, directory, summary)
        return summary
    prepared.device_group()  # rejects `[attack] command` before anything is written
    if prepared.fleet is not None and participation is None:
        prepared.fleet.network.links(prepared.experiment.devices.count)  # checks the traces
    for warning in prepared.experiment.simulation_warnings() if participation is None else ():
        logger.warning("%s", warning)
    checkpoints = Checkpoints(directory, prepared, every) if every else None
    if resumed is not None and not resumed.snapshot.device_states():
        _warn_of_lost_states(prepared, resumed.snapshot.round)
    with (
        ExitStack() as dashboard_stack,  # exits last, when signals are no longer deferred
        defer_interrupts() as check_signals,
        running_scripts(prepared, check_signals, strict=strict),
        Results(directory, prepared.experiment, resumed, resume, overwrite=overwrite) as results,
    ):
        if dashboard:
            _serve_dashboard(dashboard_stack, directory, watch)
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


def _serve_dashboard(stack: ExitStack, directory: Path, watch: Watch) -> None:
    page = Dashboard(_DASHBOARD_ADDRESS)
    stack.enter_context(page.served(directory))
    watch({"event": "page", "url": page.url})


def _drop_large_states(prepared: Prepared, directory: Path, summary: dict[str, Any]) -> None:
    """After a finished run, delete the device states and the downlink model if they are large."""
    if "stopped" not in summary and has_large_device_states(prepared):
        remove_device_states(directory)
        drop_sent_model(directory, summary["rounds"])


def _print_setup(prepared: Prepared) -> None:
    experiment = prepared.experiment
    texts = {"data": prepared.describe_data(), "devices": describe_participants(experiment.devices)}
    lines = [f"{label}: {text}" for label, text in texts.items() if text]
    privacy = [f"privacy: {line}" for line in prepared.describe_privacy()]
    for line in (*lines, *describe_filled_in(experiment), *privacy):
        print(line, flush=True)


def _warn_of_lost_states(prepared: Prepared, round: int) -> None:
    """Warn if a resumed run lacks device state that affects the model."""
    experiment, lost = prepared.experiment, []
    estimator, attack = experiment.estimator, experiment.attack
    if (state := experiment.device_state).has_optimizer:
        lost.append("[local] optimizer")
    elif not state.is_recoverable:
        lost.append(f"[estimator] {ESTIMATORS.kind_of(estimator)}")
    simulates = getattr(attack, "uses_honest_vectors", False) and state.on_devices
    if experiment.devices.byzantine_count and (simulates or isinstance(attack, StatefulAttack)):
        lost.append("[attack]")
    hint = "to keep that state, start and resume the run with --engine inprocess"
    if has_large_device_states(prepared):
        hint = "large states are kept only for unfinished runs resumed with the same --engine"
    if lost and round < experiment.rounds:
        logger.warning(
            "resumed after %d rounds without the devices' %s state, so the model may differ from "
            "an uninterrupted run; %s",
            round,
            " and ".join(lost),
            hint,
        )
