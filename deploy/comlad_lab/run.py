"""`comlad run`: run an experiment in this process, or as a server and device processes."""

import json
import logging
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import dataclass, replace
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
from comlad_server.checkpoints import (
    Checkpoint,
    Checkpoints,
    find_checkpoint,
    with_checkpoint_scales,
)
from comlad_server.dashboard import Dashboard
from comlad_server.output_directory import check_no_results, default_directory, finished_summary
from comlad_server.result_files import Results

logger = logging.getLogger(__name__)

Engine = Literal["processes", "inprocess"]

_DASHBOARD_ADDRESS = "127.0.0.1:0"


@dataclass(frozen=True, slots=True)
class RunSettings:
    """How an experiment is run; most fields are options of `comlad run`.

    Args:
        checkpoint_every: With 0, no checkpoints are written.
        dashboard: Serve the dashboard on localhost; the "page" event contains its URL.
        strict: End the run if the training script of any device fails.
        participation: The missing and rejected replies of a recorded run, for an in-process replay.
    """

    engine: Engine = "inprocess"
    per_process: int = 1
    checkpoint_every: int = 0
    resume: bool = False
    resume_from: Path | None = None
    overwrite: bool = False
    keys: Path | None = None
    dashboard: bool = False
    strict: bool = False
    participation: Sequence[Participation] | None = None


def run_file(
    path: Path,
    *,
    assignments: Sequence[str],
    data: str | None,
    report: bool,
    out: Path | None,
    as_json: bool,
    replay: Path | None,
    track: Kind | None,
    **options: Any,
) -> None:
    """Run an experiment file and print its summary; `options` are fields of `RunSettings`."""
    for name in ("per_process", "checkpoint_every"):
        key = f"--{name.replace('_', '-')}"
        require(options[name] >= 1, key, options[name], "must be at least 1")
    options["resume"] |= options["resume_from"] is not None
    settings = RunSettings(**options)
    for key, is_conflict, required in (
        ("--replay", replay and settings.engine != "inprocess", "--engine inprocess"),
        ("--report", report and data is None, "--data"),
        ("--keys", settings.keys and settings.engine != "processes", "--engine processes"),
    ):
        if is_conflict:
            raise ConfigError(f"{key} requires {required}", key=key, code="conflict")
    if track is not None:
        check_installed(track, "--track")
    experiment = read_experiment_file(path, assignments)
    with error_context(f"{path}:"):
        prepared = prepare(experiment)
    name, rounds = experiment.name, experiment.rounds
    out = out or default_directory(name, resume=settings.resume, overwrite=settings.overwrite)
    undecoded = None
    if replay is not None:
        with error_context("--replay"):
            recorded = participation_in(replay, experiment.devices.count, rounds)
        settings = replace(settings, participation=recorded)
        undecoded = undecoded_in(replay, rounds)
    prepared = ready_to_run(prepared, out, settings, data, report=report)
    if not as_json:
        _print_setup(prepared)
    with tracked(track, out, hidden=as_json) as start_tracker:
        is_slow = isinstance(experiment.problem, NeuralNetwork) or experiment.uses_scripts
        with progress(name, rounds, as_json, is_slow) as show:

            def watch(event: dict[str, Any]) -> None:
                start_tracker()
                if event["event"] == "page":
                    if not as_json:
                        print(f"dashboard: {event['url']}", flush=True)
                    open_browser(event["url"])
                show(event)

            summary = run_prepared(prepared, out, settings, watch)
        if undecoded is not None:
            replayed = undecoded_in(out / "rounds.jsonl", rounds)
            if difference := describe_decoding(undecoded, replayed):
                logger.warning("%s", difference)
        print(json.dumps(summary, indent=2) if as_json else describe_summary(summary, out))
    check_steps(summary)


def ready_to_run(
    prepared: Prepared, directory: Path, settings: RunSettings, data: str | None, *, report: bool
) -> Prepared:
    """Load the checkpoint's scales and the devices' data, check the run, and log its warnings."""
    recorded = settings.participation
    if settings.resume:
        prepared = with_checkpoint_scales(directory, prepared, settings.resume_from)
    if data is not None and recorded is not None:
        prepared = with_recorded_data(prepared, data, recorded)
    elif data is not None:
        prepared = with_local_data(prepared, data, report=report)
    prepared.check_device_data()
    weights = prepared.check_weights() if recorded is None else []  # a replay has recorded weights
    for warning in (*run_warnings(prepared), *weights):
        logger.warning("%s", warning)
    return prepared


def with_local_data(prepared: Prepared, data: str, *, report: bool) -> Prepared:
    """Load the devices' own data; with `report`, honest devices hold out samples to report on."""
    honest, _ = process_groups(prepared.experiment.devices, prepared.experiment.seed, 1)
    return with_device_data(prepared, data, frozenset(chain(*honest) if report else ()))


def run_prepared(
    prepared: Prepared, directory: Path, settings: RunSettings, watch: Watch = lambda _: None
) -> dict[str, Any]:
    """Run an experiment, write its results, and return its summary; `watch` receives its events."""
    if settings.dashboard:
        Dashboard.check_platform()  # before anything is written
    resume, resume_from = settings.resume, settings.resume_from
    if resume and resume_from is None and (summary := finished_summary(directory, prepared)):
        logger.warning("the run in %s has already finished; keeping its results", directory)
        return summary
    resumed = find_checkpoint(directory, prepared, resume_from) if resume else None
    if not settings.overwrite:
        check_no_results(directory, resumed, resume=resume)
    if settings.engine == "inprocess":
        return _run_simulated(prepared, directory, settings, watch, resumed)
    del resumed  # the server reads the checkpoint itself
    return _run_networked(prepared, directory, settings, watch)


def _run_networked(
    prepared: Prepared, directory: Path, settings: RunSettings, watch: Watch
) -> dict[str, Any]:
    options = [f"--checkpoint-every={settings.checkpoint_every}"]
    options += ["--resume"] * settings.resume + ["--overwrite"] * settings.overwrite
    options += [f"--resume-from={settings.resume_from}"] if settings.resume_from else []
    # A server on emulated links cannot be reached, so this process serves its dashboard.
    is_emulated, pages = prepared.experiment.network is not None, ExitStack()
    options += [f"--page={_DASHBOARD_ADDRESS}"] if settings.dashboard and not is_emulated else []

    def observe(event: dict[str, Any]) -> None:
        if event["event"] == "resumed" and not (directory / DEVICE_STATES).exists():
            _warn_of_lost_states(prepared, event["round"])
        watch(event)
        if event["event"] == "listening" and settings.dashboard and is_emulated:
            _serve_dashboard(pages, directory, watch)

    work = run_processes(
        prepared,
        directory,
        settings.per_process,
        observe,
        server_options=options,
        state=directory.absolute() / DEVICE_STATES if settings.checkpoint_every else None,
        keys=settings.keys,
        strict=settings.strict,
    )
    with pages:
        summary = run_until_signal(work)
    _drop_large_states(prepared, directory, summary)
    return summary


def _run_simulated(
    prepared: Prepared, out: Path, settings: RunSettings, watch: Watch, resumed: Checkpoint | None
) -> dict[str, Any]:
    experiment, every = prepared.experiment, settings.checkpoint_every
    prepared.device_group()  # rejects `[attack] command` before anything is written
    if settings.participation is None:
        if prepared.fleet is not None:
            prepared.fleet.network.links(experiment.devices.count)  # checks the traces
        for warning in experiment.simulation_warnings():
            logger.warning("%s", warning)
    checkpoints = Checkpoints(out, prepared, every) if every else None
    if resumed is not None and not resumed.snapshot.device_states():
        _warn_of_lost_states(prepared, resumed.snapshot.round)
    with (
        ExitStack() as pages,  # exits last, when signals are no longer deferred
        defer_interrupts() as check_signals,
        running_scripts(prepared, check_signals, strict=settings.strict),
        Results(out, experiment, resumed, settings.resume, overwrite=settings.overwrite) as results,
    ):
        if settings.dashboard:
            _serve_dashboard(pages, out, watch)
        summary = run_inprocess(
            prepared,
            results,
            settings.per_process,
            watch,
            participation=settings.participation,
            checkpoints=checkpoints,
            resumed=resumed,
            before_round=check_signals,
        )
        _drop_large_states(prepared, out, summary)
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
