"""`comlad.run` and `comlad.study`."""

import logging
import os
import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, get_args

from comlad.config import require
from comlad.errors import ConfigError, RoundError
from comlad.experiment import (
    changed_tables,
    describe_filled_in,
    prepare,
    read_experiment,
    read_experiment_file,
)
from comlad.process.threads import restoring_torch_threads
from comlad.runs import check_steps, metrics_from_json
from comlad_lab.api._finished import FinishedRun, FinishedStudy
from comlad_lab.api._plain_tables import assignments, plain
from comlad_lab.commands import STUDY_PACKAGES, require_packages
from comlad_lab.histogram import count_classes
from comlad_lab.progress import progress as shown_progress
from comlad_lab.run import Engine, RunSettings, ready_to_run, run_prepared

logger = logging.getLogger(__name__)


@contextmanager
def _short_errors() -> Iterator[None]:
    """Re-raise a ConfigError without its long chain of context errors."""
    try:
        yield
    except ConfigError as error:
        cause = error.__cause__
        while isinstance(cause, ConfigError):
            cause = cause.__cause__
        raise ConfigError(str(error), key=error.key, code=error.code) from cause


@_short_errors()
@restoring_torch_threads()
def run(
    experiment: Mapping[str, Any] | str | os.PathLike[str],
    changes: Mapping[str, Any] | None = None,
    *,
    engine: Engine = "inprocess",
    data: str | None = None,
    report: bool = False,
    out: str | os.PathLike[str] | None = None,
    start_from: str | os.PathLike[str] | None = None,
    resume: bool = False,
    overwrite: bool = False,
    progress: bool = True,
    on_round: Callable[[int, Mapping[str, float | None]], object] | None = None,
) -> FinishedRun:
    """Run an experiment. It produces the same model as `comlad run`.

    Args:
        experiment: A file, or its tables as a dict. Components may be objects, such as `Krum()`.
        changes: Overrides by key, as with --set: `{"step.learning_rate": 0.1}`.
        engine: "inprocess", or "processes" for a server and devices that communicate over gRPC.
        data: The devices' local data, such as "hospital-{device}.csv".
        report: Make honest devices hold out part of `data`, and report their metrics on it.
        out: The directory for results and checkpoints. By default, no files are kept.
        start_from: A run directory or a .npy file with the initial model.
        resume: Continue the run in `out` from its last checkpoint.
        overwrite: Replace the results in `out` instead of raising an error.
        progress: Show a progress bar in a notebook or terminal.
        on_round: Called after each evaluation with the number of rounds and the metrics. If it
            raises, the run ends and the exception propagates. Requires the in-process engine.

    Raises:
        ConfigError: The experiment or an argument is invalid.
        RoundError: The run diverged, a round had too few replies, or every round was skipped.
        ComladError: With engine="processes", a process failed for any reason.
    """
    require(engine in get_args(Engine), "engine", engine, 'must be "inprocess" or "processes"')
    if resume and out is None:
        raise ConfigError("resume=True requires out=DIRECTORY", key="out", code="missing")
    if report and data is None:
        raise ConfigError("report=True requires data=PATH", key="data", code="missing")
    if start_from is not None:
        changes = {**(changes or {}), "start_from": Path(start_from)}
    is_local = engine == "inprocess"
    if on_round and not is_local:
        raise ConfigError('on_round requires engine="inprocess"', key="on_round", code="conflict")
    changed = assignments(changes, is_local)
    if isinstance(experiment, Mapping):
        tables = changed_tables(plain(experiment, is_local), changed, Path.cwd())
        prepared = prepare(read_experiment(tables, Path.cwd()))
    else:
        prepared = prepare(read_experiment_file(Path(experiment), changed))
    every = 0 if out is None else 50  # as in `comlad run`
    settings = RunSettings(engine, checkpoint_every=every, resume=resume, overwrite=overwrite)
    prepared = ready_to_run(prepared, Path(out or ""), settings, data, report=report)
    for line in describe_filled_in(prepared.experiment) if progress else ():
        print(line, file=sys.stderr)
    with (
        TemporaryDirectory(prefix="comlad-") as scratch,
        shown_progress(prepared.experiment.name, prepared.experiment.rounds, not progress) as show,
    ):

        def watch(event: dict[str, Any]) -> None:
            show(event)
            if on_round and event["event"] == "round" and (metrics := metrics_from_json(event)):
                on_round(event["round"] + 1, metrics)

        directory = Path(scratch if out is None else out)
        run_prepared(prepared, directory, settings, watch)
        classes = count_classes(prepared.experiment, prepared.all_data)
        finished = FinishedRun(directory, prepared.describe_data(), classes)
    check_steps(finished.summary)
    for warning in finished.summary.get("warnings", ()):
        logger.warning("%s", warning)
    return finished


@_short_errors()
@restoring_torch_threads()
def study(
    study: Mapping[str, Any] | str | os.PathLike[str],
    changes: Mapping[str, Any] | None = None,
    *,
    seeds: int | None = None,
    out: str | os.PathLike[str] | None = None,
    jobs: int | None = None,
    on: str | None = None,
    pdf: bool = False,
    progress: bool = True,
) -> FinishedStudy:
    """Compute the missing runs of a study and write its report, like `comlad study`.

    Args:
        study: A file, the name of a built-in study, or its tables as a dict.
        changes: Overrides of the experiment by key, as with --set: `{"rounds": 50}`.
        seeds: The number of seeds (default: as in the study).
        out: The output directory; finished runs in it are reused (default: out/NAME).
        jobs: The number of runs to compute in parallel (default: one per core).
        on: The address of a Dask cluster that computes the runs, as "dask://HOST:PORT".
        pdf: Also write the figures as PDF.
        progress: Show a progress bar.

    Raises:
        ConfigError: The study or an argument is invalid, or the `lab` extra is not installed.
        RoundError: Every run failed.
    """
    require_packages(*STUDY_PACKAGES)
    from comlad_lab.study import Changes, Report, RunOptions, complete_study, find_study

    source = plain(study, False) if isinstance(study, Mapping) else find_study(Path(study))
    read = Changes(assignments(changes, False), seeds, pdf=pdf).read_checked(source)
    directory = Path("out", read.name) if out is None else Path(out)
    results = complete_study(read, directory, RunOptions(jobs, on, hidden=not progress))
    assert results is not None  # there are no shards
    report = Report(results)
    report.write(directory)
    for warning in results.warnings():
        logger.warning("%s", warning)
    if not results.finished:
        raise RoundError("\n".join(["every run failed:", *report.failures()]))
    return FinishedStudy(directory.absolute(), report)
