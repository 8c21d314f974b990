"""The Python API for experiments and studies. Import these names from `comlad`."""

import logging
import os
import sys
from base64 import b64encode
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from functools import cached_property
from html import escape
from importlib.util import find_spec
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Any, get_args

import numpy as np
from numpy.typing import NDArray

from comlad.config.checks import require, require_packages
from comlad.config.names import unknown_name_error
from comlad.config.toml import read_toml
from comlad.errors import ConfigError, Notice, RoundError, log_notices
from comlad.experiment.descriptions import describe_filled_in
from comlad.experiment.experiment import Experiment
from comlad.experiment.files import override_warnings, read_experiment_file
from comlad.experiment.saved_paths import noting_absolute_paths
from comlad.experiment.toml_tables import changed_tables, read_experiment
from comlad.problems import as_launcher
from comlad.problems.model_files import BEST
from comlad.system.threads import restoring_torch_threads
from comlad_cli.engines.run import Engine, RunSettings, check_ready, describe_hardware, run_prepared
from comlad_cli.output.histogram import ClassCounts, count_classes, draw_histograms
from comlad_cli.output.progress import progress as shown_progress
from comlad_cli.output.text import describe_summary
from comlad_cli.python_objects import PythonObjects
from comlad_cli.python_settings import to_overrides, to_toml_value
from comlad_cli.results import data_frame
from comlad_cli.subcommands import STUDY_PACKAGES
from comlad_deploy.script_model import with_script_model
from comlad_server.monitoring.console.closing import read_outcome
from comlad_server.records.events.base import Event
from comlad_server.records.events.training import RoundProgress
from comlad_server.records.metrics import ModelMetrics
from comlad_server.records.reader import RunReader
from comlad_server.records.verdict import Verdict
from comlad_server.setup.description import describe_data
from comlad_server.setup.prepare import prepare
from comlad_server.setup.prepared import PreparedRun
from comlad_server.storage.output_directory import resumed_experiment
from comlad_server.storage.run_file import read_startup_report

if TYPE_CHECKING:  # `comlad.run` needs neither pandas nor matplotlib
    from pandas import DataFrame

    from comlad_cli.output.figures import StyledFigure
    from comlad_cli.study.report import StudyReport

__all__ = ["FinishedRun", "FinishedStudy", "run", "study"]

logger = logging.getLogger(__name__)


@contextmanager
def _without_error_chain() -> Iterator[None]:
    """Re-raise a ConfigError without its long chain of context errors."""
    try:
        yield
    except ConfigError as error:
        cause = error.__cause__
        while isinstance(cause, ConfigError):
            cause = cause.__cause__
        raise ConfigError(str(error), key=error.key, code=error.code) from cause


@_without_error_chain()
@restoring_torch_threads()
def run(
    experiment: Mapping[str, Any] | str | os.PathLike[str],
    changes: Mapping[str, Any] | None = None,
    *,
    engine: Engine = "inprocess",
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
            In [problem], `data`, `test` and `validation` may be `(features, labels)`, a DataFrame
            with a label column, or a function that returns either. With the in-process engine,
            `model`, `loss` and `metric` may be functions, and `model` may be a `torch.nn.Module`.
        changes: Overrides by key, as with --set: `{"step.learning_rate": 0.1}`.
        engine: "inprocess", or "processes" for a server and devices that communicate over gRPC.
        out: The directory for results and checkpoints. By default, no files are kept. Samples
            that are passed as objects are saved in its subdirectory inputs/.
        start_from: A run directory, a checkpoint or a .npy file with the initial model.
        resume: Continue the run in `out` from its last checkpoint.
        overwrite: Replace the results in `out` instead of raising an error.
        progress: Show a progress bar in a notebook or terminal.
        on_round: Called after each evaluation with the number of rounds and the metrics. If it
            raises, the run ends and the exception propagates. Requires the in-process engine.

    Raises:
        ConfigError: The experiment or an argument is invalid.
        RoundError: A round had too few replies, or the verdict is bad: the model diverged or was
            never trained, or too many rounds were skipped. After a bad verdict, the error's
            `result` is the `FinishedRun`.
        ComladError: With engine="processes", a process failed for any reason.
    """
    require(engine in get_args(Engine), "engine", engine, 'must be "inprocess" or "processes"')
    if resume and out is None:
        raise ConfigError("resume=True requires out=DIRECTORY", key="out", code="missing")
    if start_from is not None:
        changes = {**(changes or {}), "start_from": Path(start_from)}
    is_inprocess = engine == "inprocess"
    if on_round and not is_inprocess:
        raise ConfigError('on_round requires engine="inprocess"', key="on_round", code="conflict")

    settings = RunSettings(
        engine=engine,
        checkpoint_every=0 if out is None else None,
        resume=resume,
        overwrite=overwrite,
    )
    with TemporaryDirectory(prefix="comlad-", ignore_cleanup_errors=True) as scratch:
        directory = Path(scratch if out is None else out)
        objects = PythonObjects(directory, is_inprocess=is_inprocess)
        with objects.during_run():
            experiment = objects.replaced(experiment)
            resolved = _read(experiment, objects.replaced(changes), is_inprocess=is_inprocess)
            if resume:
                resolved = resumed_experiment(resolved, directory)
            with with_script_model(resolved) as complete, as_launcher(not is_inprocess):
                prepared = prepare(complete)
                return _train(prepared, directory, settings, progress=progress, on_round=on_round)


def _train(
    prepared: PreparedRun,
    directory: Path,
    settings: RunSettings,
    *,
    progress: bool,
    on_round: Callable[[int, Mapping[str, float | None]], object] | None,
) -> FinishedRun:
    start_notices = check_ready(prepared, settings)
    line = describe_filled_in(prepared.experiment)
    if line and (progress or line.is_surprising):
        print(line.text, file=sys.stderr)
    if progress and (hardware := describe_hardware(prepared.experiment, settings)):
        print(hardware, file=sys.stderr)

    name = prepared.experiment.name
    with shown_progress(name, prepared.experiment.rounds, hidden=not progress) as show:

        def watch(event: Event) -> None:
            show(event)
            if on_round and isinstance(event, RoundProgress) and event.metrics:
                metrics = ModelMetrics.of(event.metrics).by_name()  # ordered as in rounds.jsonl
                on_round(event.round + 1, metrics)

        summary = run_prepared(prepared, directory, settings, watch, start_notices=start_notices)
        classes = count_classes(prepared.experiment, prepared.data)
        finished = FinishedRun(directory, describe_data(prepared), classes)

    if error := summary.error():
        raise RoundError(str(error), code=error.code, result=finished)
    log_notices(logger, summary.notices)
    return finished


def _read(
    experiment: Mapping[str, Any] | str | os.PathLike[str],
    changes: Mapping[str, Any] | None,
    *,
    is_inprocess: bool,
) -> Experiment:
    """Read an experiment from a dict or a file, and apply the changes."""
    if isinstance(experiment, Mapping):
        overrides = to_overrides(changes, lambda: experiment, is_inprocess=is_inprocess)
        tables = to_toml_value(experiment, is_inprocess)
        changed = changed_tables(tables, overrides)
        warnings = override_warnings(tables, overrides)
        read = noting_absolute_paths(read_experiment(changed, Path.cwd()), changed)
        return replace(read, override_warnings=warnings)

    path = Path(experiment)
    overrides = to_overrides(changes, lambda: read_toml(path), is_inprocess=is_inprocess)
    return read_experiment_file(path, overrides)


@_without_error_chain()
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
        study: A file, the name of a built-in study, or its tables as a dict. Samples may be
            objects, as in `run`. They are saved in inputs/ under `out` (default: out/inputs).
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
    require_packages("a study", *STUDY_PACKAGES)
    from comlad_cli.study.command import Changes, complete_study
    from comlad_cli.study.file import find_study
    from comlad_cli.study.report import StudyReport
    from comlad_cli.study.runner import RunOptions

    objects = PythonObjects(Path("out" if out is None else out), is_inprocess=False)
    study = objects.replaced(study)
    changes = objects.replaced(changes)
    source = (
        to_toml_value(study, is_inprocess=False)
        if isinstance(study, Mapping)
        else find_study(Path(study))
    )
    overrides = to_overrides(changes, lambda: Changes().read(source).experiment, is_inprocess=False)
    definition = Changes(overrides, seeds, pdf=pdf).read_checked(source)

    directory = Path("out", definition.name) if out is None else Path(out)
    options = RunOptions(jobs, on, hidden=not progress)
    results = complete_study(definition, directory, options)

    report = StudyReport(results)
    report.write(directory)
    report.results.log_warnings(directory, with_failures=True)
    if not report.results.finished:
        raise RoundError("\n".join(["every run failed:", *report.failures()]))
    return FinishedStudy(directory.absolute(), report)


class FinishedRun:
    """The results of `comlad.run`, in memory.

    Attributes:
        verdict: Whether the run has trained its model: a `kind`, such as "trained" or "worse", and
            the `reason`.
        metrics: The final metrics by name, such as "loss" and "site_accuracy"; NaN if not finite.
        site_metrics: The latest metrics that each device reported, by device id.
        best_model: The best model by `evaluation.minimize` or `evaluation.maximize`, or None if
            neither is set.
        model: The Q parameters of the final model, shape (Q,). The dtype is float64, or float32
            for a neural network.
        buffers: The model's B buffer values, such as BatchNorm statistics; shape (B,), B ≥ 0.
        summary: The contents of summary.json.
        notices: The warnings about the run's settings, sample weights and result, in this order.
            Each has a stable `code`, a `text` and `devices`.
    """

    def __init__(self, directory: Path, data: str | None, classes: ClassCounts | None) -> None:
        reader = RunReader(directory)
        self._rows = reader.rows()
        self._data = data
        self._classes = classes
        self.metrics: dict[str, float] = {
            name: np.nan if value is None else value
            for name, value in reader.totals.all_metrics.items()
        }
        self.model: NDArray[np.float64] = np.load(directory / "model.npy")
        saved = directory / "buffers.npy"
        self.buffers: NDArray[Any] = np.load(saved) if saved.exists() else np.empty(0)
        self._summary = reader.final_summary()
        self._outcome = read_outcome(self._summary, directory)
        self.verdict: Verdict = self._summary.verdict
        self.summary: dict[str, Any] = self._summary.to_json()
        notices = (*read_startup_report(directory).notices, *self._summary.all_notices)
        self.notices: list[Notice] = list(dict.fromkeys(notices))  # the summary repeats some

        self.site_metrics: dict[int, dict[str, Any]] = {}
        for record in reader.totals.by_device:
            if "metrics" in record.claimed:
                self.site_metrics[record.device] = dict(record.claimed["metrics"])

        self.best_model: NDArray[np.float64] | None = None
        if self._summary.best is not None:
            self.best_model = np.load(directory / BEST / "model.npy")

    @cached_property
    def rounds(self) -> DataFrame:
        """One row per round, with the columns of `comlad.load_results`. Requires pandas."""
        return data_frame(self._rows)

    def figure(self, *metrics: str) -> StyledFigure:
        """Plot the given metrics (default: all) over the rounds."""
        require_packages("a figure", "matplotlib")
        from comlad_cli.output.figures import COLORS, drawing
        from comlad_cli.output.labels import figure_text

        names = metrics or list(self.metrics) or ["loss"]
        with drawing(width=4.4 * len(names), height=2.8) as figure:
            figure.subplots_adjust(wspace=0.28)
            for number, name in enumerate(names, start=1):
                if name not in self.metrics:
                    raise unknown_name_error("metric", name, self.metrics)
                rounds = np.array([row["rounds"] for row in self._rows], float)
                values = np.array([row.get(name) for row in self._rows], float)
                is_finite = np.isfinite(values)  # rounds without an evaluation are NaN
                axes = figure.add_subplot(1, len(names), number, xlabel="rounds")
                axes.set_ylabel(figure_text(name))
                axes.plot(rounds[is_finite], values[is_finite], color=COLORS[3])
        return figure

    def class_histogram(self) -> StyledFigure:
        """Plot the class distribution of each device. The data must have class labels."""
        require_packages("a figure", "matplotlib")
        return draw_histograms({"": self._classes})

    def __repr__(self) -> str:
        summary = describe_summary(self._summary, self._outcome)
        return f"{summary}\n  data      {self._data}" if self._data else summary

    def _repr_html_(self) -> str:
        html = f"<pre>{escape(repr(self))}</pre>"
        if self.metrics and find_spec("matplotlib"):
            png = b64encode(self.figure()._repr_png_()).decode()
            html += f'<img alt="metrics over rounds" src="data:image/png;base64,{png}">'
        return html


class FinishedStudy:
    """The results of `comlad.study`; `directory` contains its report, tables and figures."""

    def __init__(self, directory: Path, report: StudyReport) -> None:
        self.directory = directory
        self._report = report

    @cached_property
    def runs(self) -> DataFrame:
        """One row per run, as in results.csv. Requires pandas."""
        return data_frame(self._report.run_rows())

    @cached_property
    def table(self) -> DataFrame:
        """One row per table cell with its mean and errors, as in table.csv. Requires pandas."""
        return data_frame(self._report.cell_rows())

    def latex(self) -> str:
        """The tables in LaTeX, as in table.tex. They require the booktabs package."""
        return self._report.latex()

    def figure(self, name: str = "curves") -> StyledFigure:
        """Draw one of the study's figures.

        Args:
            name: The name of the figure's file without the extension.

        Raises:
            ConfigError: The study has no figure with this name.
        """
        return self._report.figure(name)

    def _repr_markdown_(self) -> str:
        return self._report.page(level=4, with_images=False)

    __repr__ = _repr_markdown_
