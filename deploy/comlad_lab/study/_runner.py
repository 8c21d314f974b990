"""Run what is missing of a study, and find the results of earlier runs."""

import logging
import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass, replace
from functools import cache
from pathlib import Path

from comlad.config import invalid, require
from comlad.errors import ConfigError
from comlad.experiment import experiment_warnings, read_experiment
from comlad.process.cores import available_cores
from comlad_deploy.namespaces import check_requirements
from comlad_lab.interrupts import interrupt_on_signals
from comlad_lab.progress import is_notebook, notebook_bar
from comlad_lab.study._confounds import confounds
from comlad_lab.study._file import Study, Variant
from comlad_lab.study._grid import Results
from comlad_lab.study._preflight import Preflight
from comlad_lab.study._run_result import RunResult, Store, file_sha256, result_key
from comlad_lab.study._workers import Job, Submit, dask_cluster, run_jobs, worker_processes

logger = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class RunOptions:
    """Where the runs of a study are computed.

    Args:
        jobs: Runs at a time on this machine (default: its cores).
        on: The Dask cluster that runs them in place of this machine.
        shard: I/N: only the I-th of N parts of the runs, for one of N machines that share the
            directory of results.
        hidden: Show no progress.
        keep_runs: Keep the files of each networked run, as `comlad run` leaves them.
    """

    jobs: int | None = None
    on: str | None = None
    shard: str | None = None
    hidden: bool = False
    keep_runs: bool = False

    def __post_init__(self) -> None:
        require(self.jobs is None or self.jobs >= 1, "--jobs", self.jobs, "must be at least 1")
        self.part()

    def part(self) -> tuple[int, int]:
        """The number of the shard, from 0, and the number of shards."""
        index, _, count = (self.shard or "1/1").partition("/")
        if not (index.isdecimal() and count.isdecimal() and 1 <= int(index) <= int(count)):
            raise invalid("--shard", self.shard, "must be I/N with I from 1 to N, such as 3/10")
        return int(index) - 1, int(count)


class Runner:
    """Runs the experiments of a study.

    Args:
        study: The study.
        out: The directory of its results.
        options: Where the runs are computed.

    Raises:
        ConfigError: No variant can run.
    """

    def __init__(self, study: Study, out: Path, options: RunOptions) -> None:
        self._study, self._options = study, options
        if options.on is not None and study.engine == "processes":
            raise invalid("--on", options.on, 'must be used with engine = "inprocess"')
        self._directory = out / "runs"
        self._store = Store(self._directory)
        self._variants = list(study.variants())
        # The reasons of variants that cannot run, and the same as messages that name them.
        self._invalid: dict[tuple[str, ...], str] = {}
        self._warnings: list[str] = []
        self._doubts = confounds(study, self._variants)  # the first variant with each warning
        self._digest = cache(file_sha256)  # many runs have the same data
        self._jobs: dict[tuple[tuple[str, ...], int], Job] = {}
        for variant in self._variants:
            self._add(variant)
        if len(self._invalid) == len(self._variants):
            raise ConfigError(self._warnings[0])

    def _add(self, variant: Variant) -> None:
        """Plan the runs of a variant, one for each seed."""
        study, labels, links = self._study, tuple(variant.labels.values()), variant.links
        for seed in study.seeds:
            tables, data = study.run_of(variant, seed)
            try:
                experiment = read_experiment(tables, study.directory)
                key = result_key(experiment, study.engine, links, data, self._digest)
            except ConfigError as error:
                self._invalid[labels] = str(error)
                self._warnings.append(f"{variant}: {error}")
                return
            if not experiment.devices.byzantine_count:  # in a study that means "no attack"
                experiment = replace(experiment, attack=None)
            for warning in experiment_warnings(experiment):
                self._doubts.setdefault(warning, variant)
            name = f"{variant}, seed {seed}"
            kept = self._directory / key if self._options.keep_runs else None
            job = Job(key, name, tables, study.directory, study.engine, links, data, kept)
            self._jobs[labels, seed] = job

    def kept_runs(self) -> list[Path]:
        """The directories of the runs whose files were kept."""
        kept = [job.out for job in self._jobs.values() if job.out is not None]
        return [directory for directory in kept if (directory / "summary.json").exists()]

    def check_values(self) -> None:
        """Raise ConfigError if the study names a value that no run will have."""
        Preflight().check_values(self._study, self._jobs.values(), ())

    def describe(self) -> None:
        """Print all runs, and which are finished or cannot begin."""
        preflight, finished, impossible = Preflight(), 0, 0
        found = self._load(job.key for job in self._jobs.values())
        preflight.check_values(self._study, self._jobs.values(), found.values())
        for job in self._jobs.values():
            done = job.key in found and found[job.key].has_begun
            finished += done
            if not done and (failure := preflight.failure(job)):
                impossible += 1
                print(f"invalid   {job.name}: {failure}")
            else:
                print(f"{'finished' if done else 'missing ':8}  {job.name}")
        for warning in self._warnings:
            print(f"invalid   {warning}")
        for warning, variant in self._doubts.items():
            logger.warning("%s: %s", variant, warning)
        others = f", {impossible} cannot begin" if impossible else ""
        print(f"{len(self._jobs)} runs, {finished} finished{others}")

    def run(self, *, warn: bool = True) -> Results | None:
        """Run what is missing; None if other shards have not finished theirs."""
        if warn:
            for warning in self._warnings:
                logger.warning("%s", warning)
            for warning, variant in self._doubts.items():
                logger.warning("%s: %s", variant, warning)
        index, count = self._options.part()
        jobs = {job.key: job for job in self._jobs.values()}
        found = self._load(jobs)
        Preflight().check_values(self._study, jobs.values(), found.values())
        finished = {key for key, result in found.items() if result.has_begun}
        own = [
            job
            for key, job in jobs.items()
            if key not in finished and int(key, 16) % count == index
        ]
        total = len(finished) + len(own)
        with _progress(total, len(finished), self._options.hidden) as report:

            def done(job: Job, result: RunResult) -> None:
                self._store.save(job.key, job.tables, result)
                found[job.key] = result
                report(job, result)

            if any(job.links.need_namespaces for job in own):
                check_requirements()
            if own:
                self._store.create()
                with interrupt_on_signals(), self._workers(len(own)) as submit:
                    run_jobs(submit, own, done)
        found |= self._load(jobs.keys() - found.keys())  # by other shards in the meantime
        if len(found) < len(jobs):
            return None
        return Results(self._study, self._by_variant(found))

    def _load(self, keys: Iterable[str]) -> dict[str, RunResult]:
        return {key: result for key in keys if (result := self._store.load(key)) is not None}

    def _workers(self, jobs: int) -> AbstractContextManager[Submit]:
        if self._options.on is not None:
            return dask_cluster(self._options.on)
        # Processes of a networked run share the cores already.
        default = 1 if self._study.engine == "processes" else available_cores()
        return worker_processes(min(self._options.jobs or default, jobs))

    def _by_variant(self, found: dict[str, RunResult]) -> dict[tuple[str, ...], list[RunResult]]:
        runs = {}
        for variant in self._variants:
            labels = tuple(variant.labels.values())
            if labels in self._invalid:
                failed = RunResult(failure=self._invalid[labels])
                runs[labels] = [failed] * len(self._study.seeds)
            else:
                runs[labels] = [found[self._jobs[labels, s].key] for s in self._study.seeds]
        return runs


@contextmanager
def _progress(total: int, found: int, hidden: bool) -> Iterator[Callable[[Job, RunResult], None]]:
    """Show finished runs and the time left; without a terminal a line for each run."""
    if hidden:
        yield lambda job, result: None
        return
    if is_notebook():
        with notebook_bar(total) as update:
            counts = iter(range(found + 1, total + 1))
            update(found, "runs")
            yield lambda job, result: update(next(counts), f"{job.name}: {_outcome(result)}")
        return
    if not sys.stderr.isatty():
        count = found

        def report(job: Job, result: RunResult) -> None:
            nonlocal count
            count += 1
            print(f"{count}/{total}  {job.name}: {_outcome(result)}", file=sys.stderr, flush=True)

        yield report
        return
    from rich.console import Console
    from rich.progress import (
        BarColumn,
        MofNCompleteColumn,
        Progress,
        TextColumn,
        TimeRemainingColumn,
    )

    columns = (
        BarColumn(),
        MofNCompleteColumn(),
        TextColumn("{task.description}"),
        TimeRemainingColumn(),
    )
    with Progress(*columns, console=Console(stderr=True), transient=True) as bar:
        task = bar.add_task("runs", total=total, completed=found)

        def show(job: Job, result: RunResult) -> None:
            if result.failure is not None:
                bar.console.print(f"{job.name}: {result.failure}", markup=False)
            bar.advance(task)

        yield show


def _outcome(result: RunResult) -> str:
    if result.failure is not None:
        return result.failure
    return ", ".join(f"{name} {value:.4g}" for name, value in result.final.items())
