"""Run an experiment with either engine: in this process, or as a server and device processes."""

import logging
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Literal

from threadpoolctl import threadpool_limits

from comlad.algorithms.attacks import closing_attack
from comlad.errors import Notice, RoundError, log_notice, log_notices
from comlad.experiment.experiment import Experiment
from comlad.problems import Torch
from comlad.system.files import device_directory
from comlad_cli.engines.device_states import (
    has_states_on_hosts,
    networked_resume,
    state_directory,
    warn_of_lost_states,
)
from comlad_cli.engines.inprocess.overheads import aggregation_warnings, setup_seconds
from comlad_cli.engines.inprocess.simulation import Simulation
from comlad_cli.engines.interrupts import defer_interrupts, run_until_signal
from comlad_deploy.fork_server import ForkServer
from comlad_deploy.local import check_per_process, local_gpus
from comlad_deploy.processes import run_processes
from comlad_deploy.scripts import running_scripts
from comlad_server.monitoring.advice.after import after_run
from comlad_server.monitoring.advice.before import before_run
from comlad_server.monitoring.advice.before.simulation import simulation_warnings
from comlad_server.monitoring.advice.before.weights import sample_weight_warnings
from comlad_server.monitoring.advice.during import RunAdvisor
from comlad_server.monitoring.dashboard.process import Dashboard
from comlad_server.records.checkpoint_format import (
    drop_sent_model,
    list_checkpoints,
    remove_device_states,
)
from comlad_server.records.events.base import Event, Observer
from comlad_server.records.events.defense import AuditFailed, RollbackDecided
from comlad_server.records.events.devices import StateLost
from comlad_server.records.events.startup import (
    DashboardServed,
    RunAlreadyFinished,
    RunResumed,
    ServerListening,
)
from comlad_server.records.events.training import RoundProgress
from comlad_server.records.notices import RunNotices
from comlad_server.records.round_record import Participation, RoundRecord
from comlad_server.records.summary import EngineSummary, Summary
from comlad_server.setup.checks import check_weights
from comlad_server.setup.features.scripts import check_local_devices
from comlad_server.setup.prepared import PreparedRun
from comlad_server.storage.audit_files import write_audits
from comlad_server.storage.checkpoints import Checkpoint
from comlad_server.storage.output_directory import (
    check_no_results,
    find_earlier_run,
    summary_in,
)
from comlad_server.storage.result_files import (
    ResultFiles,
    identify_run,
    restore_models,
    write_summary,
)

logger = logging.getLogger(__name__)

Engine = Literal["processes", "inprocess"]

_DASHBOARD_ADDRESS = "127.0.0.1:0"
# If the devices' states exceed this total size, they are deleted when the run finishes.
_LARGE_STATES_BYTES = 10**8


@dataclass(frozen=True, slots=True)
class RunSettings:
    """How an experiment is run. Most fields are options of `comlad run`.

    Args:
        engine: "inprocess" simulates the devices; "processes" runs them over gRPC.
        per_process: The number of devices that one process runs.
        hosts: The SSH hosts on which the device processes run (default: this machine).
        checkpoint_every: The largest number of rounds between checkpoints. None selects the default
            schedule, and 0 disables checkpoints.
        resume: Whether to continue from a checkpoint.
        resume_from: The checkpoint to continue from (default: the latest one).
        overwrite: Whether to replace existing results.
        keys: The directory written by `comlad keys`. It enables mutual TLS.
        dashboard: Whether to serve the dashboard on localhost. `DashboardServed` has its URL.
        strict: Whether to end the run if the training script of any device fails.
        participation: For a replay, the devices that took part in each recorded round.
        secret_key: For a replay, the aggregator's key in the recorded run.
        fork_server: A fork server that consecutive runs share (default: one for this run).
    """

    engine: Engine = "inprocess"
    per_process: int = 1
    hosts: Sequence[str] = ()
    checkpoint_every: int | None = 0
    resume: bool = False
    resume_from: Path | None = None
    overwrite: bool = False
    keys: Path | None = None
    dashboard: bool = False
    strict: bool = False
    participation: Sequence[Participation] | None = None
    secret_key: bytes | None = None
    fork_server: ForkServer | None = None


def check_ready(prepared: PreparedRun, settings: RunSettings) -> list[Notice]:
    """Check that an experiment can run with these settings, and log its warnings.

    Returns:
        The `start_notices` for `run_prepared`.

    Raises:
        ConfigError: The devices cannot start, or the attackers may hold half of the weight.
    """
    check_local_devices(prepared.experiment)
    weight_warnings = []
    if settings.participation is None:  # a replay uses the recorded weights, which need no check
        check_weights(prepared)
        weight_warnings = sample_weight_warnings(prepared)

    start_notices = before_run(prepared)
    for warning in (*start_notices, *weight_warnings):
        log_notice(logger, warning.with_prefix("warning: "))
    return start_notices


def describe_hardware(
    experiment: Experiment, settings: RunSettings, job_count: int = 1
) -> str | None:
    """The line that says where a run computes; None if it has no GPU to use or to miss."""
    problem = experiment.problem
    gpus = local_gpus(experiment)
    dealt_out = f"hardware: GPUs {', '.join(gpus)} are dealt out among the processes"
    if not isinstance(problem, Torch):  # each script also logs its own GPU
        is_dealt_out = experiment.uses_scripts and len(gpus) > 1 and not settings.hosts
        return f"{dealt_out}; a script sees only its own, from cuda:0" if is_dealt_out else None
    if settings.hosts:  # each host gets its own line
        return f"hardware: the server computes on {problem.describe_hardware()}"
    is_one_process = settings.engine == "inprocess" and job_count == 1
    if is_one_process or len(gpus) < 2:
        return f"hardware: computing on {problem.describe_hardware()}"
    return dealt_out


def run_prepared(
    prepared: PreparedRun,
    directory: Path,
    settings: RunSettings,
    watch: Observer = lambda _: None,
    *,
    start_notices: Sequence[Notice] = (),
) -> Summary:
    """Run an experiment, write its results to `directory`, and return its summary.

    Call `check_ready` first. `watch` receives the run's events, such as one for each round. A
    bad verdict on the model raises no error here; see `Summary.error`.

    The in-process engine saves `start_notices` in run.json. A server process finds its own.

    Raises:
        ConfigError: The directory contains results that would be overwritten.
        RoundError: A run in this process failed. Its results so far are written.
        ComladError: A process of a networked run failed.
    """
    try:
        summary = _start_or_resume(prepared, directory, settings, watch, start_notices)
    except BaseException:
        if saved := summary_in(directory):
            with suppress(OSError):  # it must not hide the run's own error
                _name_device_directories(saved, directory)
        raise
    return _name_device_directories(summary, directory)


def _name_device_directories(summary: Summary, directory: Path) -> Summary:
    """Add the folders that local scripts have used to the summary, after the scripts have ended."""
    folders = {}
    for device in range(summary.experiment["devices"]["count"]):
        path = device_directory(directory.absolute(), summary.run_id or "", device)
        if path.is_dir():
            folders[device] = str(path)
    if folders.items() <= summary.device_directories.items():
        return summary

    named = summary.with_device_directories(folders)
    write_summary(directory, named)
    return named


def _start_or_resume(
    prepared: PreparedRun,
    directory: Path,
    settings: RunSettings,
    watch: Observer,
    start_notices: Sequence[Notice],
) -> Summary:
    resumed, summary = find_earlier_run(
        directory, prepared, resume=settings.resume, resume_from=settings.resume_from
    )
    if summary is not None:
        restored = restore_models(directory, prepared, summary)
        log_notice(logger, RunAlreadyFinished(str(directory), tuple(restored)).message())
        return summary
    if not settings.overwrite:
        check_no_results(directory, resumed, resume=settings.resume)

    if settings.engine == "inprocess":
        return _run_simulated(
            prepared, directory, settings, watch, resumed, start_notices=start_notices
        )

    has_states = True
    if resumed is not None and settings.hosts:
        has_states = has_states_on_hosts(prepared.experiment, directory, resumed, settings.hosts)
    elif resumed is not None:
        resume_from, has_states = networked_resume(
            prepared, directory, resumed, settings.per_process, chosen=settings.resume_from
        )
        settings = replace(settings, resume_from=resume_from)
    # Free the checkpoint's memory. The server process reads the checkpoint itself.
    del resumed
    return _run_networked(prepared, directory, settings, watch, has_states=has_states)


def _run_networked(
    prepared: PreparedRun,
    directory: Path,
    settings: RunSettings,
    watch: Observer,
    *,
    has_states: bool,
) -> Summary:
    options = []
    if settings.checkpoint_every is not None:
        options.append(f"--checkpoint-every={settings.checkpoint_every}")
    if settings.resume:
        options.append("--resume")
    if settings.overwrite:
        options.append("--overwrite")
    if settings.resume_from:
        options.append(f"--resume-from={settings.resume_from}")

    # A browser cannot reach a server in an emulated network, so this process serves the dashboard
    # instead.
    is_emulated = prepared.experiment.network is not None
    if settings.dashboard and not is_emulated:
        options.append(f"--dashboard={_DASHBOARD_ADDRESS}")
    dashboard_stack = ExitStack()

    def observe(event: Event) -> None:
        if isinstance(event, RunResumed):
            if not logger.isEnabledFor(logging.INFO):  # otherwise the server's own log is shown
                event.log()
            if not has_states:
                warn_of_lost_states(prepared, event.restart.round)
        watch(event)
        if isinstance(event, ServerListening) and settings.dashboard and is_emulated:
            _serve_dashboard(dashboard_stack, directory, watch)

    with dashboard_stack:
        summary = run_until_signal(_launch(prepared, directory, settings, observe, options))
    _drop_large_states(prepared, directory, summary)
    return summary


async def _launch(
    prepared: PreparedRun,
    directory: Path,
    settings: RunSettings,
    watch: Observer,
    server_options: Sequence[str],
) -> Summary:
    """Run the server on this machine, and the devices on this machine or on SSH hosts."""
    saves_checkpoints = settings.checkpoint_every != 0
    state = state_directory(prepared.experiment, directory) if saves_checkpoints else None
    if not settings.hosts:
        return await run_processes(
            prepared,
            directory,
            settings.per_process,
            watch,
            server_options=server_options,
            state=state,
            keys=settings.keys,
            strict=settings.strict,
            fork_server=settings.fork_server,
        )

    from comlad_deploy.hosts.run import run_on_hosts  # most runs need not load cryptography

    return await run_on_hosts(
        prepared,
        directory,
        settings.hosts,
        watch,
        per_process=settings.per_process,
        saves_states=state is not None,
        server_options=server_options,
        is_resumed=settings.resume and bool(list_checkpoints(directory / "checkpoints")),
        strict=settings.strict,
    )


def _run_simulated(
    prepared: PreparedRun,
    out: Path,
    settings: RunSettings,
    watch: Observer,
    resumed: Checkpoint | None,
    *,
    start_notices: Sequence[Notice],
) -> Summary:
    experiment = prepared.experiment
    # This call raises ConfigError for an external `attack.command`, which cannot be simulated. It
    # must happen before anything is written.
    prepared.device_group()
    check_per_process(experiment, settings.per_process)
    engine_warnings = []
    if settings.participation is None:
        if prepared.fleet is not None:
            prepared.fleet.network.links(experiment.devices.count)  # raises for an invalid trace
        engine_warnings = simulation_warnings(experiment)
    log_notices(logger, engine_warnings)
    if resumed is not None and not resumed.snapshot.device_states():
        warn_of_lost_states(prepared, resumed.snapshot.round)

    saves_checkpoints = settings.checkpoint_every != 0
    resume = settings.resume
    overwrite = settings.overwrite
    run = identify_run(
        out, experiment, resumed, resume=resume, overwrite=overwrite, secret_key=settings.secret_key
    )
    state = state_directory(experiment, out) if saves_checkpoints else None
    with (
        ExitStack() as dashboard_stack,  # exits last, when signals are no longer deferred
        defer_interrupts() as check,  # raises if a signal has arrived
        running_scripts(
            prepared, check, strict=settings.strict, run=run, state=state, files_home=out
        ),
        closing_attack(experiment.attack),
        ResultFiles(
            out,
            prepared,
            resumed,
            resume,
            overwrite=overwrite,
            run=run,
            checkpoint_every=settings.checkpoint_every,
        ) as results,
    ):
        if settings.dashboard:
            _serve_dashboard(dashboard_stack, out, watch)
        summary = run_inprocess(
            prepared,
            results,
            settings,
            watch,
            before_round=check,
            start_notices=[*start_notices, *engine_warnings],
        )
        _drop_large_states(prepared, out, summary)
        return summary


def run_inprocess(
    prepared: PreparedRun,
    results: ResultFiles,
    settings: RunSettings,
    watch: Observer = lambda _: None,
    *,
    before_round: Callable[[], None] = lambda: None,
    start_notices: Sequence[Notice] = (),
) -> Summary:
    """Simulate the remaining rounds, and return the summary.

    The results are written even if the run fails.

    Args:
        prepared: The run that `check_ready` has accepted.
        results: The open output files, and the checkpoint to resume from, if any.
        settings: The devices per process, and any recorded participation.
        watch: Called with each event.
        before_round: Called before each round. It may raise an exception to stop the run.
        start_notices: The warnings about the settings, for run.json.

    Raises:
        RoundError: A round failed. A bad verdict, such as a divergence, is only in the summary.
    """
    notices = RunNotices(partial(log_notice, logger))
    advisor = RunAdvisor(prepared.experiment, notices)
    earlier_seconds = 0.0 if results.resumed is None else results.resumed.totals["seconds"]
    snapshot = results.start(start_notices)
    if results.restart is not None:
        resumption = RunResumed(results.restart)
        resumption.log()
        watch(resumption)

    with threadpool_limits(1):  # the number of BLAS threads affects floating-point rounding
        simulation = Simulation(
            prepared,
            per_process=settings.per_process,
            participation=settings.participation,
            snapshot=snapshot,
            secret_key=results.run.secret_key,
            cpu_time=time.process_time,
        )
        del snapshot  # it would keep its models in memory
        session = simulation.session
        if change := session.progress.membership_change():
            advisor.observe(change)
        setup_s = setup_seconds(prepared, simulation)
        started = time.perf_counter() - earlier_seconds

        def save_checkpoint(at_the_end: bool = False) -> None:
            # The run may have ended in the middle of a round.
            is_between_rounds = simulation.recorded_round_count == results.rounds
            if is_between_rounds and results.is_checkpoint_due(session, at_the_end=at_the_end):
                seconds = time.perf_counter() - started
                _save_checkpoint(prepared, simulation, results, seconds=seconds)
            notices.report(results.checkpoints.take_warnings())

        try:
            while not session.progress.is_over:
                before_round()
                round_started = time.perf_counter()
                closed = simulation.run_round()
                record = simulation.record(closed, time.perf_counter() - round_started)
                _publish_round(
                    record, simulation, results, advisor=advisor, notices=notices, watch=watch
                )
                save_checkpoint()
            # Save before `finish` collects the devices' final reports, because a resumed run
            # collects them again.
            save_checkpoint(at_the_end=True)
            simulation.finish()
        except RoundError as error:
            session.progress.fail(error)
        except BaseException as error:
            interrupted = isinstance(error, KeyboardInterrupt)
            session.progress.fail(RoundError("interrupted" if interrupted else f"failed: {error}"))
            raise
        finally:
            save_checkpoint(at_the_end=True)
            engine_summary = EngineSummary(
                engine="inprocess",
                wall_seconds=time.perf_counter() - started,
                idle_attack_updates=simulation.idle_attack_updates,
                simulated_setup_seconds=setup_s,
                warnings=aggregation_warnings(prepared, simulation),
            )
            summary = results.finish(session, engine_summary, after_run)

    if session.progress.failure is not None and not summary.has_judged_model:
        raise session.progress.failure
    return summary


def _save_checkpoint(
    prepared: PreparedRun, simulation: Simulation, results: ResultFiles, *, seconds: float
) -> None:
    """Write a checkpoint of a run that has lasted `seconds` so far, or log why that failed."""
    session = simulation.session
    omits_devices = results.rounds == session.progress.rounds and _has_large_states(prepared)
    snapshot = session.progress.snapshot() if omits_devices else simulation.snapshot()
    checkpoint = results.checkpoint(snapshot, totals={"seconds": seconds})
    try:
        results.save(checkpoint)
    except OSError as error:
        logger.error("cannot write a checkpoint at round %d: %s", results.rounds, error)


def _publish_round(
    record: RoundRecord,
    simulation: Simulation,
    results: ResultFiles,
    *,
    advisor: RunAdvisor,
    notices: RunNotices,
    watch: Observer,
) -> None:
    """Write a round and its audit findings to the run's directory, and send its events."""
    for finding in write_audits(results.checked_directory(), simulation.session.hooks):
        notices.report([AuditFailed.of(finding).message()])
    results.add_round(record)
    for problem in simulation.session.progress.problems_after(record):
        advisor.observe(problem)
    if simulation.session.method.state.has_script:
        for device in sorted(record.participation.recovered):
            notices.report([StateLost(round=record.round, device=device).message()])

    rollback = record.participation.rollback
    if rollback is not None:
        event = RollbackDecided.of(rollback)
        notices.report([event.message()])
        watch(event)
    watch(RoundProgress.of(record))


def _has_large_states(prepared: PreparedRun) -> bool:
    """Return True if the devices' training states are too large to keep after a run finishes."""
    method = prepared.method
    state = method.state
    total_bytes = method.device_count * state.vector_count * method.width * method.dtype.itemsize
    keeps_models = state.has_optimizer or state.overlaps
    return keeps_models and not state.has_script and total_bytes > _LARGE_STATES_BYTES


def _serve_dashboard(stack: ExitStack, directory: Path, watch: Observer) -> None:
    dashboard = Dashboard(_DASHBOARD_ADDRESS)
    stack.enter_context(dashboard.served(directory))
    watch(DashboardServed(url=dashboard.url))


def _drop_large_states(prepared: PreparedRun, directory: Path, summary: Summary) -> None:
    """Delete large device states once a run has finished. A stopped run keeps them."""
    if summary.stopped is None and _has_large_states(prepared):
        remove_device_states(directory)
        drop_sent_model(directory, summary.rounds)
