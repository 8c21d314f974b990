"""`comlad.run` and `comlad.study`."""

import logging
import os
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, get_args

from comlad.config import require
from comlad.errors import ConfigError, RoundError
from comlad.experiment import (
    changed_tables,
    prepare,
    read_experiment,
    read_experiment_file,
    run_warnings,
    with_device_data,
)
from comlad.process.threads import restoring_torch_threads
from comlad.runs import check_steps, metrics_from_json
from comlad_lab.api._finished import FinishedRun, FinishedStudy
from comlad_lab.api._plain_tables import assignments, plain
from comlad_lab.commands import require_packages
from comlad_lab.progress import progress as shown_progress
from comlad_lab.run import CheckpointOptions, Engine, run_prepared
from comlad_server.checkpoints import with_checkpoint_scales

logger = logging.getLogger(__name__)


@contextmanager
def _short_errors() -> Iterator[None]:
    """Raise a ConfigError without the chain of those that gave its context, which fills pages."""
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
    out: str | os.PathLike[str] | None = None,
    start_from: str | os.PathLike[str] | None = None,
    resume: bool = False,
    overwrite: bool = False,
    progress: bool = True,
    on_round: Callable[[int, Mapping[str, float | None]], object] | None = None,
) -> FinishedRun:
    """Run an experiment, to the same model as `comlad run`.

    Args:
        experiment: Its file, or its tables as a dict. A part may be an object, such as `Krum()`.
        changes: New values by key, as with --set: `{"step.learning_rate": 0.1}`.
        engine: "inprocess", or "processes": a server and devices over gRPC.
        data: The devices' own data, such as "hospital-{device}.csv".
        out: The directory for result files and checkpoints; None: no file is kept.
        start_from: The directory of a run, or a .npy file, with the initial model.
        resume: Whether to continue the run in `out` from its last checkpoint.
        overwrite: Replace the results in `out` instead of raising an error.
        progress: Whether to show a progress bar in a notebook or terminal.
        on_round: Called after each evaluation with the number of rounds and the metrics. An
            exception from it ends the run, and is passed on. With "inprocess" only.

    Raises:
        ConfigError: The experiment or an argument is invalid.
        RoundError: The run diverged, a round had too few replies, or no round made a step.
        ComladError: A process failed, also for the first two of these reasons.
    """
    require(engine in get_args(Engine), "engine", engine, 'must be "inprocess" or "processes"')
    require(out is not None or not resume, "out", out, "must be the directory of the run to resume")
    if start_from is not None:
        changes = {**(changes or {}), "start_from": Path(start_from)}
    is_local = engine == "inprocess"
    require(is_local or not on_round, "engine", engine, 'must be "inprocess" with on_round')
    changed = assignments(changes, is_local)
    if isinstance(experiment, Mapping):
        tables = changed_tables(plain(experiment, is_local), changed, Path.cwd())
        prepared = prepare(read_experiment(tables, Path.cwd()))
    else:
        prepared = prepare(read_experiment_file(Path(experiment), changed))
    if resume and out is not None:
        prepared = with_checkpoint_scales(Path(out), prepared, None)
    if data is not None:
        prepared = with_device_data(prepared, data)
    prepared.check_device_data()
    for warning in (*run_warnings(prepared), *prepared.check_weights()):
        logger.warning("%s", warning)
    with (
        TemporaryDirectory(prefix="comlad-") as scratch,
        shown_progress(prepared.experiment.name, prepared.experiment.rounds, not progress) as show,
    ):

        def watch(event: dict[str, Any]) -> None:
            show(event)
            if on_round and event["event"] == "round" and (metrics := metrics_from_json(event)):
                on_round(event["round"] + 1, metrics)

        directory = Path(scratch if out is None else out)
        checkpoints = None if out is None else CheckpointOptions(resume=resume)
        run_prepared(
            prepared,
            directory,
            engine,
            1,
            watch,
            checkpoint_options=checkpoints,
            overwrite=overwrite,
        )
        finished = FinishedRun(directory, prepared)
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
    """Run what is missing of a study and write its files, as `comlad study` does.

    Args:
        study: Its file, the name of one that comes with comlad, or its tables as a dict.
        changes: New values of the experiment by key, as with --set: `{"rounds": 50}`.
        seeds: The number of seeds (default: the study's).
        out: The directory of the results, where finished runs are found again (default: out/ and
            the study's name).
        jobs: Runs at a time, each in a process (default: as many as there are cores).
        on: "dask://HOST:PORT", a cluster that computes the runs.
        pdf: Whether to write the figures as PDF, too.
        progress: Whether to show the progress.

    Raises:
        ConfigError: The study or an argument is invalid, or the extra `lab` is not installed.
        RoundError: Every run failed.
    """
    require_packages("matplotlib", "rich", "scipy")
    from comlad_lab.study import Changes, Report, RunOptions, complete_study
    from comlad_lab.study.shipped import find_study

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
