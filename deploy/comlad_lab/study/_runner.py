"""Plan the runs of a study, load the finished ones and compute the rest."""

import logging
import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass, replace
from functools import cache
from itertools import count
from pathlib import Path

from comlad.config import invalid, require
from comlad.errors import ConfigError
from comlad.experiment import experiment_warnings
from comlad.process.threads import available_cores
from comlad_deploy.files import writing
from comlad_deploy.namespaces import check_requirements
from comlad_deploy.processes import check_platform
from comlad_lab.interrupts import interrupt_on_signals
from comlad_lab.progress import progress_bar
from comlad_lab.study._fedbuff import FEDBUFF_WARNING, read_variant
from comlad_lab.study._file import Study, Variant
from comlad_lab.study._grid import StudyResults
from comlad_lab.study._preflight import check_values, confounds, start_failures
from comlad_lab.study._run_result import RunResult, Store, file_sha256, result_key
from comlad_lab.study._workers import Job, Submit, dask_cluster, run_jobs, worker_processes

logger = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class RunOptions:
    """Where and how the runs of a study are computed.

    Args:
        jobs: The number of parallel runs on this machine (default: one per core).
        on: The address of a Dask cluster to use instead of this machine.
        shard: "I/N" computes the I-th of N shards; all shards share the output directory.
        hidden: Do not show progress.
        keep_runs: Keep the output directory of each networked run.
    """

    jobs: int | None = None
    on: str | None = None
    shard: str | None = None
    hidden: bool = False
    keep_runs: bool = False

    def __post_init__(self) -> None:
        require(self.jobs is None or self.jobs >= 1, "--jobs", self.jobs, "must be at least 1")
        self.shard_numbers()

    def shard_numbers(self) -> tuple[int, int]:
        """The zero-based index of the shard, and the number of shards."""
        index, _, total = (self.shard or "1/1").partition("/")
        if not (index.isdecimal() and total.isdecimal() and 1 <= int(index) <= int(total)):
            raise invalid("--shard", self.shard, "must be I/N with 1 ≤ I ≤ N, such as 3/10")
        return int(index) - 1, int(total)


class Runner:
    """Runs the experiments of a study; raises ConfigError if none of its variants is valid."""

    def __init__(self, study: Study, out: Path, options: RunOptions) -> None:
        self._study, self._options = study, options
        if study.engine == "processes":
            check_platform()
        if options.on is not None and study.engine == "processes":
            raise ConfigError('--on requires engine = "inprocess"', key="--on", code="conflict")
        self._store = Store(out / "runs")
        self._variants = {tuple(each.labels.values()): each for each in study.variants()}
        self._invalid: dict[tuple[str, ...], ConfigError] = {}
        self._warnings = confounds(study, [*self._variants.values()])
        self._digest = cache(file_sha256)  # many runs share their data
        self._jobs: dict[tuple[tuple[str, ...], int], Job] = {}
        for variant in self._variants.values():
            self._add(variant)
        if len(self._invalid) == len(self._variants):
            labels, error = next(iter(self._invalid.items()))
            raise ConfigError(f"{self._variants[labels]}: {error}", key=error.key, code=error.code)

    def _add(self, variant: Variant) -> None:
        study, labels = self._study, tuple(variant.labels.values())
        for seed in study.seeds:
            tables, data = study.run_of(variant, seed)
            try:
                experiment, fedbuff = read_variant(tables, study.directory, study.engine)
                key = result_key(
                    experiment, study.engine, data, self._digest, fedbuff, report=study.report
                )
            except ConfigError as error:
                self._invalid[labels] = error
                return
            if not experiment.devices.byzantine_count:  # studies use this as the no-attack baseline
                experiment = replace(experiment, attack=None)
            warnings = experiment_warnings(experiment) + [FEDBUFF_WARNING] * (fedbuff is not None)
            if study.engine == "inprocess":
                warnings += experiment.simulation_warnings()
            for warning in warnings:
                self._warnings.setdefault(warning, variant)
            name = f"{variant}, seed {seed}"
            kept = self._store.directory / key if self._options.keep_runs else None
            job = Job(key, name, tables, study.directory, study.engine, data, kept, study.report)
            self._jobs[labels, seed] = job

    def kept_runs(self) -> list[Path]:
        kept = [job.out for job in self._jobs.values() if job.out is not None]
        return [directory for directory in kept if (directory / "summary.json").exists()]

    def check_values(self) -> None:
        """Raise ConfigError if the study names a value that no run will have."""
        check_values(self._study, self._jobs.values())

    def describe(self) -> None:
        """Print every run with its status: finished, missing or invalid."""
        jobs = self._jobs.values()
        found = self._load(job.key for job in jobs)
        check_values(self._study, jobs, found.values())
        done = {key for key, result in found.items() if result.is_reusable}
        failures, impossible = start_failures(job for job in jobs if job.key not in done), 0
        for job in jobs:
            if job.key not in done and (failure := next(failures)):
                impossible += 1
                print(f"invalid   {job.name}: {failure}")
            else:
                print(f"{'finished' if job.key in done else 'missing':8}  {job.name}")
        for labels, error in self._invalid.items():
            print(f"invalid   {self._variants[labels]}: {error}")
        for warning, variant in self._warnings.items():
            logger.warning("%s: %s", variant, warning)
        others = f", {impossible} cannot start" if impossible else ""
        print(f"{len(jobs)} runs, {sum(job.key in done for job in jobs)} finished{others}")

    def run(self, *, warn: bool = True) -> StudyResults | None:
        """Compute the missing runs; None if other shards are unfinished."""
        errors = [(error, self._variants[labels]) for labels, error in self._invalid.items()]
        for warning, variant in (*errors, *self._warnings.items()) if warn else ():
            logger.warning("%s: %s", variant, warning)
        index, shards = self._options.shard_numbers()
        jobs = {job.key: job for job in self._jobs.values()}
        found = self._load(jobs)
        check_values(self._study, jobs.values(), found.values())
        finished = {key for key, result in found.items() if result.is_reusable}
        own = [jobs[key] for key in jobs if key not in finished and int(key, 16) % shards == index]
        total = len(finished) + len(own)
        with _progress(total, len(finished), self._options.hidden) as report:

            def done(job: Job, result: RunResult) -> None:
                self._store.save(job.key, job.tables, result)
                found[job.key] = result
                report(job, result)

            if any("network" in job.tables for job in own):
                check_requirements()
            if own:
                with writing(self._store.directory):  # fail before anything is computed
                    self._store.directory.mkdir(parents=True, exist_ok=True)
                with interrupt_on_signals(), self._workers(len(own)) as submit:
                    run_jobs(submit, own, done)
        found |= self._load(jobs.keys() - found.keys())  # other shards may have finished them
        if len(found) < len(jobs):
            return None
        runs = {
            labels: [
                RunResult(failure=str(self._invalid[labels]))
                if labels in self._invalid
                else found[self._jobs[labels, seed].key]
                for seed in self._study.seeds
            ]
            for labels in self._variants
        }
        return StudyResults(self._study, runs)

    def _load(self, keys: Iterable[str]) -> dict[str, RunResult]:
        return {key: result for key in keys if (result := self._store.load(key)) is not None}

    def _workers(self, jobs: int) -> AbstractContextManager[Submit]:
        if self._options.on is not None:
            return dask_cluster(self._options.on)
        # The processes of a single networked run already use all cores.
        default = 1 if self._study.engine == "processes" else available_cores()
        return worker_processes(min(self._options.jobs or default, jobs))


@contextmanager
def _progress(total: int, found: int, hidden: bool) -> Iterator[Callable[[Job, RunResult], None]]:
    """Show a progress bar, or print one line per run if there is no terminal."""
    finished, bar = count(found + 1), None if hidden else progress_bar(total)

    def report(job: Job, result: RunResult) -> None:
        metrics = ", ".join(f"{name} {value:.4g}" for name, value in result.final.items())
        done, text = next(finished), f"{job.name}: {result.failure or metrics}"
        if not hidden and (bar is None or result.failure is not None):
            print(f"{done}/{total}  {text}", file=sys.stderr, flush=True)
        show(done, text)

    with bar or nullcontext(lambda done, text: None) as show:
        show(found, "runs")
        yield report
