"""Find the published reports, and repeat their runs with the code that computed them."""

import csv
import io
import sys
from abc import ABC, abstractmethod
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import cached_property
from importlib import import_module
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from benchmarks.harness import in_new_process
from comlad import RunResult, StudyResults
from comlad.errors import ConfigError
from comlad.system.files import to_csv
from comlad_cli.commands.reproduce import CALCULATIONS
from comlad_cli.study.file import Study, read_study, study_file
from comlad_cli.study.options import TableOptions
from comlad_cli.study.result_tables import results_rows
from comlad_cli.study.runner import Runner, RunOptions
from comlad_cli.study.workers import compute
from support.paths import ROOT
from support.tools.published_runs.comparison import Row

# The directories in which a study caches runs or writes scratch files. Git ignores them.
_UNPUBLISHED = {"runs", "out"}


class NotCheckableError(Exception):
    """The runs of a report cannot be repeated here. The message gives the reason."""


@dataclass(frozen=True)
class PublishedReport(ABC):
    """A file of published results.

    Attributes:
        name: The topic, followed by the study if the topic has several, as in "audits/audits-rare".
        file: The CSV file.
    """

    name: str
    file: Path

    @property
    def topic(self) -> str:
        """The NAME for which `make results-NAME` recomputes the report."""
        return self.name.partition("/")[0]

    def rows(self) -> list[Row]:
        return _parsed(self.file.read_text("utf-8"))

    @abstractmethod
    def runs(self) -> list[Row]:
        """The columns that identify each run that the report should contain."""

    @abstractmethod
    def rerun(self, run: Row) -> Iterator[Row]:
        """Compute one of `runs`, and yield its row.

        If the report does not say which setting was chosen, this yields one row for each choice.

        Raises:
            NotCheckableError: This machine lacks a package or a dataset.
        """


@dataclass(frozen=True)
class StudyFileReport(PublishedReport):
    """The results.csv or tuning.csv of the study file `source`."""

    source: Path

    def runs(self) -> list[Row]:
        study = self._study()
        tuned_axis = study.tune.axis if study.tune else None
        runs = {}
        for variant in study.variants():
            labels = {axis: label for axis, label in variant.labels.items() if axis != tuned_axis}
            for seed in study.seeds:
                runs[(*labels.values(), seed)] = {**labels, "seed": str(seed)}
        return list(runs.values())

    def rerun(self, run: Row) -> Iterator[Row]:
        study = self._study()
        choices: list[Row] = [{}]
        if study.tune is not None:  # results.csv does not name the chosen label
            choices = [{study.tune.axis: label} for label in study.axes[study.tune.axis]]

        for choice in choices:
            single_run = self._narrowed(study, {**run, **choice})
            (variant,) = single_run.variants()
            results = {tuple(variant.labels.values()): [_compute(single_run)]}
            yield from _as_text(results_rows(StudyResults(single_run, results)))

    def _study(self) -> Study:
        study = read_study(self.source)
        if self.file.name == "tuning.csv":
            return replace(study.tuning(), tune=None)
        return study

    def _narrowed(self, study: Study, run: Row) -> Study:
        """The study with a single variant and seed."""
        labels = {axis: run[axis] for axis in study.axes}
        variant = next(each for each in study.variants() if each.labels == labels)
        experiment = dict(variant.tables)
        if study.engine == "processes":
            # Emulated links affect only the measured times, which are not compared.
            experiment.pop("network", None)

        return replace(
            study,
            experiment=experiment,
            axes={axis: {label: {}} for axis, label in labels.items()},
            seeds=(int(run["seed"]),),
            tables=(TableOptions(),),
            tune=None,
        )


@dataclass(frozen=True)
class ScriptReport(PublishedReport):
    """The results.csv of a topic with its own scripts, next to which is a rerun.py.

    That module defines `runs()`, which yields the identifying columns of each run, and
    `rerun(run)`, which returns the run's row. It is imported in a new process, because the scripts
    of different topics have the same names.
    """

    def runs(self) -> list[Row]:
        return _as_text(in_new_process(_list_in_script, self.file.parent))

    def rerun(self, run: Row) -> Iterator[Row]:
        yield from _as_text([in_new_process(_rerun_in_script, self.file.parent, run)])


@dataclass(frozen=True)
class CalculationReport(PublishedReport):
    """The rows that `comlad reproduce` calculates without training, identified by number."""

    def rows(self) -> list[Row]:
        return _numbered(super().rows())

    def runs(self) -> list[Row]:
        return [{"row": row["row"]} for row in self._recomputed]

    def rerun(self, run: Row) -> Iterator[Row]:
        return (row for row in self._recomputed if row["row"] == run["row"])

    @cached_property
    def _recomputed(self) -> list[Row]:
        calculation = CALCULATIONS[self.file.parent.name]()
        return _numbered(_as_text(calculation.rows))


@dataclass(frozen=True)
class UncheckedReport(PublishedReport):
    """Results that cannot be checked run by run, and the reason."""

    reason: str

    def runs(self) -> list[Row]:
        raise NotCheckableError(self.reason)

    def rerun(self, run: Row) -> Iterator[Row]:
        raise NotCheckableError(self.reason)


def find_reports(root: Path = ROOT) -> list[PublishedReport]:
    """List all reports of a repository, and the topics that publish no rows."""
    reports: list[PublishedReport] = []
    for recipe in sorted(root.glob("studies/*/run.sh")):
        topic = recipe.parent.name
        directory = recipe.parent

        files = []
        for file in sorted(directory.rglob("*.csv")):
            is_published = _UNPUBLISHED.isdisjoint(file.relative_to(directory).parts)
            # table.csv is derived from results.csv.
            if is_published and file.name != "table.csv":
                files.append(file)

        reports += [_report_of(file, directory) for file in files]
        if not files:
            reports.append(UncheckedReport(topic, recipe, "it publishes only tables, not runs"))
    return reports


def _report_of(file: Path, topic_directory: Path) -> PublishedReport:
    path = file.relative_to(topic_directory.parent).as_posix()
    name = path.removesuffix("/results.csv").removesuffix(".csv")

    stem = file.stem
    if stem in ("results", "tuning"):
        stem = file.parent.name
        if file.with_name("rerun.py").exists():
            return ScriptReport(name, file)
        if stem in CALCULATIONS:
            return CalculationReport(name, file)

    source = topic_directory / f"{stem}.toml"
    if not source.exists() and study_file(stem).exists():
        source = study_file(stem)
    return StudyFileReport(name, file, source)  # if the source is missing, the check says so


def _compute(study: Study) -> RunResult:
    """Compute the only run of a study, without a cache."""
    try:
        with TemporaryDirectory() as scratch:  # it holds a script's initial model
            (job,) = Runner(study, Path(scratch), RunOptions()).jobs
            result = compute(job)
            if not result.has_begun:
                job.prepare()  # raises the error again, with its code
        return result
    except ConfigError as error:
        _raise_if_not_installed(error)
        return RunResult(failure=str(error))


def _raise_if_not_installed(error: ConfigError) -> None:
    if error.code in ("not-installed", "unavailable"):
        raise NotCheckableError(str(error)) from error


def _list_in_script(directory: Path) -> list[Mapping[str, Any]]:
    with _needing_optional_packages():
        return list(_import_script(directory).runs())


def _rerun_in_script(directory: Path, run: Row) -> Any:
    with _needing_optional_packages():
        return _import_script(directory).rerun(run)


@contextmanager
def _needing_optional_packages() -> Iterator[None]:
    """Raise NotCheckableError if the block fails because such a package is missing."""
    try:
        yield
    except ModuleNotFoundError as error:
        if error.name == "torch":
            raise NotCheckableError(f"the package {error.name} is not installed") from error
        raise
    except ConfigError as error:
        _raise_if_not_installed(error)
        raise


def _import_script(directory: Path) -> Any:
    sys.path.insert(0, str(directory))
    return import_module("rerun")


def _numbered(rows: Iterable[Row]) -> list[Row]:
    return [{"row": str(number), **row} for number, row in enumerate(rows, start=1)]


def _as_text(rows: Iterable[Mapping[str, Any]]) -> list[Row]:
    """The rows as they would be read from a CSV file."""
    return _parsed(to_csv(rows))


def _parsed(text: str) -> list[Row]:
    return list(csv.DictReader(io.StringIO(text)))
