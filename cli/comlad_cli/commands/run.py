"""`comlad run`: run an experiment file, show its progress and print its result."""

import logging
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

from comlad.config.checks import error_context, require
from comlad.config.overrides import Override
from comlad.config.saved import refuse_outdated_run
from comlad.errors import ConfigError, Notice, log_notice
from comlad.experiment.descriptions import describe_surprises
from comlad.experiment.experiment import Experiment
from comlad.experiment.files import read_experiment_file
from comlad.problems import Torch, as_launcher
from comlad_cli.commands.dashboard import open_browser
from comlad_cli.commands.track import Kind, check_installed, tracked
from comlad_cli.engines.replay import (
    check_replayable,
    describe_decoding,
    participation_in,
    undecoded_in,
    with_former_members,
)
from comlad_cli.engines.run import RunSettings, check_ready, describe_hardware, run_prepared
from comlad_cli.output.progress import progress
from comlad_deploy.hosts.destination import parse_hosts
from comlad_deploy.script_model import with_script_model
from comlad_server.monitoring.console.closing import NewSummary, closing_lines
from comlad_server.records.events.base import Event, Observer
from comlad_server.records.events.startup import DashboardServed
from comlad_server.records.summary import Summary
from comlad_server.setup.description import describe_run
from comlad_server.setup.prepare import prepare
from comlad_server.setup.prepared import PreparedRun
from comlad_server.storage.output_directory import (
    default_directory,
    has_script_model,
    resumed_experiment,
)
from comlad_server.storage.run_file import read_secret_key

logger = logging.getLogger(__name__)


def run_file(
    path: Path,
    *,
    overrides: Sequence[Override],
    hosts: str | None,
    out: Path | None,
    replay: Path | None,
    track: Kind | None,
    as_json: bool,
    **options: Any,
) -> None:
    """Run an experiment file, and print its closing lines.

    Args:
        path: The experiment file.
        overrides: The changes from --set.
        hosts: The value of --hosts.
        out: The output directory, or None for a directory under out/.
        replay: The rounds.jsonl of a run whose missing and rejected replies are to be repeated.
        track: The experiment tracker to log to, if any.
        as_json: Whether to print only the summary, as JSON.
        options: Fields of `RunSettings`.
    """
    settings = RunSettings(hosts=parse_hosts(hosts), **options)
    if settings.resume_from is not None:
        settings = replace(settings, resume=True)
    _check_options(settings, replay)
    if track is not None:
        check_installed(track, "--track")

    experiment = read_experiment_file(path, overrides)
    out = out or default_directory(
        experiment.name, resume=settings.resume, overwrite=settings.overwrite
    )
    if settings.resume:
        experiment = resumed_experiment(experiment, out)
    if replay is not None:
        refuse_outdated_run(replay.parent)
    if replay is not None and has_script_model(replay.parent):
        experiment = experiment.with_model_kept_in(replay.parent)

    with with_script_model(experiment) as complete, as_launcher(settings.engine == "processes"):
        _run(complete, path, settings, out=out, replay=replay, track=track, as_json=as_json)


def _run(
    experiment: Experiment,
    path: Path,
    settings: RunSettings,
    *,
    out: Path,
    replay: Path | None,
    track: Kind | None,
    as_json: bool,
) -> None:
    """Run an experiment that has its initial model; see `run_file` for the arguments.

    Warns:
        replay-decodes-differently: The replay and the original run failed to decode the gradient
            code in different rounds.
            Fix: Replay with the settings and the attack of the original run.
    """
    name = experiment.name
    rounds = experiment.rounds
    if replay is not None:
        check_replayable(experiment)
        with error_context("--replay"):
            recorded = participation_in(replay, experiment.devices.count, rounds)
        secret_key = read_secret_key(replay.parent)
        settings = replace(settings, participation=recorded, secret_key=secret_key)
        # Read the recorded rounds now, because the run may overwrite their file.
        undecoded = undecoded_in(replay, rounds)
        experiment = with_former_members(experiment, recorded)

    with error_context(f"{path}:"):
        prepared = prepare(experiment)
    start_notices = check_ready(prepared, settings)
    _print_description(prepared, settings, as_json=as_json)

    with tracked(track, out, hidden=as_json) as start_tracker:
        is_slow = isinstance(experiment.problem, Torch) or experiment.uses_scripts
        with (
            _closing_on_failure(out, hidden=as_json) as observe_closing,
            progress(name, rounds, hidden=as_json, is_slow=is_slow) as show,
        ):

            def watch(event: Event) -> None:
                observe_closing(event)
                start_tracker()
                if isinstance(event, DashboardServed):
                    if not as_json:
                        print(f"dashboard: {event.url}", flush=True)
                    open_browser(event.url)
                show(event)

            summary = run_prepared(prepared, out, settings, watch, start_notices=start_notices)

        if replay is not None:
            replayed = undecoded_in(out / "rounds.jsonl", rounds)
            difference = describe_decoding(undecoded, replayed)
            if difference:
                log_notice(logger, Notice("replay-decodes-differently", difference))
        print(summary.to_text().rstrip() if as_json else _closing_text(summary, out), flush=True)
    if error := summary.error():
        raise error


def _print_description(prepared: PreparedRun, settings: RunSettings, *, as_json: bool) -> None:
    if as_json:
        for surprise in describe_surprises(prepared.experiment):
            print(surprise, file=sys.stderr)
    else:
        for line in describe_run(prepared):
            print(line.text, flush=True)
        if hardware := describe_hardware(prepared.experiment, settings):
            print(hardware, flush=True)


def _closing_text(summary: Summary, out: Path) -> str:
    # The launcher has already shown the reports of its hosts.
    notices = [
        each
        for each in summary.all_notices
        if each.code == "host-lost" or not each.code.startswith("host-")
    ]
    warnings = [f"warning: {notice}" for notice in notices]
    return "\n".join([*warnings, *closing_lines(summary, out)])


@contextmanager
def _closing_on_failure(out: Path, *, hidden: bool) -> Iterator[Observer]:
    """Print the closing lines of a run that fails or is interrupted, if it has written results."""
    new_summary = NewSummary(out)
    try:
        yield new_summary.observe
    except Exception, KeyboardInterrupt:
        summary = new_summary.read()
        if summary is not None and not hidden:
            with suppress(OSError):  # a closed terminal must not hide the original error
                print(_closing_text(summary, out), flush=True)
        raise


def _check_options(settings: RunSettings, replay: Path | None) -> None:
    per_process = settings.per_process
    require(per_process >= 1, "--per-process", per_process, "must be at least 1")
    every = settings.checkpoint_every
    require(every is None or every >= 1, "--checkpoint-every", every, "must be at least 1")

    if replay and settings.engine != "inprocess":
        raise ConfigError("--replay requires --engine inprocess", key="--replay", code="conflict")
    if settings.keys and settings.engine != "processes":
        raise ConfigError("--keys requires --engine processes", key="--keys", code="conflict")
    if settings.hosts and settings.engine != "processes":
        raise ConfigError("--hosts requires --engine processes", key="--hosts", code="conflict")
    if settings.hosts and settings.keys:
        message = "--hosts creates its own certificates for each run; remove --keys"
        raise ConfigError(message, key="--keys", code="conflict")
