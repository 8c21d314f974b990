"""Plan the runs of a study, find mistakes before any run starts, and compute the missing runs."""

import json
import logging
import sys
from collections.abc import Iterable, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, replace
from functools import cache
from pathlib import Path

from comlad.config import invalid, is_reference, require
from comlad.errors import ConfigError, describe_exception
from comlad.experiment import experiment_warnings
from comlad.files import writing
from comlad.process.threads import available_cores
from comlad.runs import SITE_PREFIX
from comlad_deploy.namespaces import check_requirements
from comlad_deploy.processes import check_platform
from comlad_lab.interrupts import interrupt_on_signals
from comlad_lab.progress import progress_bar
from comlad_lab.study._file import Study, Variant, leaves, require_free_axis_names, require_known
from comlad_lab.study._grid import StudyResults
from comlad_lab.study._run_result import RunResult, load_result, result_key, save_result, sha256_of
from comlad_lab.study._simulator import read_variant
from comlad_lab.study._workers import RunJob, Submit, dask_cluster, run_jobs, worker_processes

logger = logging.getLogger(__name__)

_DEFAULT_TASKS = (
    '[coding] tasks defaults to "redrawn" here but to "fixed" for load 1, so a gain may come from '
    "reshuffled data rather than redundancy; set tasks explicitly"
)


@dataclass(frozen=True, slots=True)
class RunOptions:
    jobs: int | None = None  # parallel runs on this machine (default: one per core)
    on: str | None = None  # the address of a Dask cluster to use instead
    shard: str | None = None  # "I/N"; all shards share the output directory
    hidden: bool = False  # show no progress
    keep_runs: bool = False  # keep the output directory of each networked run

    def __post_init__(self) -> None:
        require(self.jobs is None or self.jobs >= 1, "--jobs", self.jobs, "must be at least 1")
        self.shard_numbers()

    def shard_numbers(self) -> tuple[int, int]:
        """The zero-based index of the shard, and the number of shards."""
        index, _, total = (self.shard or "1/1").partition("/")
        if not (index.isdecimal() and total.isdecimal() and 1 <= int(index) <= int(total)):
            raise invalid("--shard", self.shard, "must be I/N with 1 ≤ I ≤ N, such as 3/10")
        return int(index) - 1, int(total)


class UnfinishedShardsError(Exception):
    """This shard has finished, but the results of other shards are still missing."""


class Runner:
    """Runs the experiments of a study; raises ConfigError if none of its variants is valid."""

    def __init__(self, study: Study, out: Path, options: RunOptions) -> None:
        self._study = study
        self._options = options
        self._directory = out / "runs"
        if study.engine == "processes":
            check_platform()
        if options.on is not None and study.engine == "processes":
            raise ConfigError('--on requires engine = "inprocess"', key="--on", code="conflict")
        self._variants = {tuple(each.labels.values()): each for each in study.variants()}
        self._warnings = confounds(study, self._variants.values())
        self._digest = cache(sha256_of)  # many runs share their data
        self._planned: dict[tuple[str, ...], list[RunJob]] = {}
        self._invalid: dict[tuple[str, ...], ConfigError] = {}
        for labels, variant in self._variants.items():
            try:
                self._planned[labels] = [self._plan(variant, seed) for seed in study.seeds]
            except ConfigError as error:
                self._invalid[labels] = error
        if not self._planned:
            labels, first = next(iter(self._invalid.items()))
            raise ConfigError(f"{self._variants[labels]}: {first}", key=first.key, code=first.code)
        self.jobs = [job for jobs in self._planned.values() for job in jobs]

    def _plan(self, variant: Variant, seed: int) -> RunJob:
        study = self._study
        engine = self._study.engine
        name = f"{variant}, seed {seed}"
        tables, data = study.run_of(variant, seed)
        experiment, simulator = read_variant(tables, study.directory, engine)
        key = result_key(
            experiment,
            engine,
            data,
            digest_of=self._digest,
            simulator=simulator,
            report=study.report,
        )
        if not experiment.devices.byzantine_count:  # studies use this as the no-attack baseline
            experiment = replace(experiment, attack=None)
        warnings = experiment_warnings(experiment)
        if simulator is not None:
            warnings += simulator.warnings()
        if engine == "inprocess":
            warnings += experiment.simulation_warnings()
        for warning in warnings:
            self._warnings.setdefault(warning, variant)
        kept = self._directory / key if self._options.keep_runs else None
        return RunJob(key, name, tables, study.directory, engine, data, kept, study.report)

    def load_cached(self) -> dict[str, RunResult]:
        """The cached results by key; raises ConfigError if the study names an unknown metric."""
        wanted = _named_metrics(self._study)
        found = self._load(job.key for job in self.jobs)
        metrics = dict.fromkeys(name for run in found.values() for name in run.metrics)
        # Try one job per dataset; otherwise a misspelled name would load the data of every run.
        keys = "problem", "evaluation", "local"
        for job in {str([job.tables.get(key) for key in keys]): job for job in self.jobs}.values():
            if any(name not in metrics for _, name in wanted):
                metrics |= dict.fromkeys(_try(job)[0])
        for key, name in wanted if metrics else ():  # without metrics, the runs report their errors
            require_known(key, name, [*metrics, *RunResult().totals])
        return found

    def describe(self) -> None:
        done = {key for key, run in self.load_cached().items() if run.is_reusable}
        failures: dict[str, str | None] = {}  # runs that differ only in the attack are tried once
        impossible = 0
        for job in self.jobs:
            tables = {k: v for k, v in job.tables.items() if k not in ("name", "attack")}
            setup = json.dumps([tables, job.data], sort_keys=True, default=str)
            if job.key not in done and setup not in failures:
                failures[setup] = _try(job)[1]
            if job.key not in done and failures[setup]:
                impossible += 1
                print(f"invalid   {job.name}: {failures[setup]}")
            else:
                print(f"{'finished' if job.key in done else 'missing':8}  {job.name}")
        for labels, error in self._invalid.items():
            print(f"invalid   {self._variants[labels]}: {error}")
        for warning, variant in self._warnings.items():
            logger.warning("%s: %s", variant, warning)
        others = f", {impossible} cannot start" if impossible else ""
        print(f"{len(self.jobs)} runs, {sum(x.key in done for x in self.jobs)} finished{others}")

    def run(self, *, warn: bool = True) -> StudyResults:
        """Compute the missing runs of this shard; raises UnfinishedShardsError if others remain."""
        errors = [(error, self._variants[labels]) for labels, error in self._invalid.items()]
        for warning, variant in (*errors, *self._warnings.items()) if warn else ():
            logger.warning("%s: %s", variant, warning)
        index, shards = self._options.shard_numbers()
        jobs = {job.key: job for job in self.jobs}
        found = self.load_cached()
        finished = {key for key, result in found.items() if result.is_reusable}
        own = [jobs[key] for key in jobs if key not in finished and int(key, 16) % shards == index]
        found |= self._compute(own, len(finished)) if own else {}
        found |= self._load(jobs.keys() - found.keys())  # other shards may have finished them
        if len(found) < len(jobs):
            raise UnfinishedShardsError
        runs = {labels: [found[job.key] for job in own] for labels, own in self._planned.items()}
        for labels, error in self._invalid.items():
            runs[labels] = [RunResult(failure=str(error)) for _ in self._study.seeds]
        return StudyResults(self._study, {labels: runs[labels] for labels in self._variants})

    def _compute(self, jobs: Sequence[RunJob], finished: int) -> dict[str, RunResult]:
        """Compute and cache runs, with a progress bar or, without a terminal, one line per run."""
        if any("network" in job.tables and job.engine == "processes" for job in jobs):
            check_requirements()
        with writing(self._directory):  # fail before anything is computed
            self._directory.mkdir(parents=True, exist_ok=True)
        results = {}
        total = finished + len(jobs)
        bar = None if self._options.hidden else progress_bar(total)
        with bar or nullcontext(lambda done, text: None) as show:
            show(finished, "runs")
            with interrupt_on_signals(), self._workers(len(jobs)) as submit:
                for done, (job, result) in enumerate(run_jobs(submit, jobs), finished + 1):
                    save_result(self._directory / f"{job.key}.json", job.tables, result)
                    require_free_axis_names(self._study.axes, result.metrics)
                    results[job.key] = result
                    metrics = ", ".join(f"{name} {x:.4g}" for name, x in result.final.items())
                    text = f"{job.name}: {result.failure or metrics}"
                    if not self._options.hidden and (bar is None or result.failure is not None):
                        print(f"{done}/{total}  {text}", file=sys.stderr, flush=True)
                    show(done, text)
        return results

    def _load(self, keys: Iterable[str]) -> dict[str, RunResult]:
        return {key: run for key in keys if (run := load_result(self._directory / f"{key}.json"))}

    def _workers(self, jobs: int) -> AbstractContextManager[Submit]:
        if self._options.on is not None:
            return dask_cluster(self._options.on)
        # The processes of a single networked run already use all cores.
        default = 1 if self._study.engine == "processes" else available_cores()
        return worker_processes(min(self._options.jobs or default, jobs))


def confounds(study: Study, variants: Iterable[Variant]) -> dict[str, Variant]:
    """The warnings about misleading labels, each with the first variant that it applies to."""
    found: dict[str, Variant] = {}
    default_tasks: dict[bool, Variant] = {}  # by whether the load is above 1
    for variant in variants:
        keys = dict(leaves(variant.tables))
        _, chosen = study.chosen.get(tuple(variant.labels.values()), ("", {}))
        off = ["devices.byzantine"] if keys.get("devices.byzantine") == 0 else []
        exempt = ("network.", *off, *chosen)  # links are not in the tables
        for axis, label in variant.labels.items():
            changes = leaves(study.axes[axis][label])
            if undone := [k for k, x in changes if keys.get(k) != x and not k.startswith(exempt)]:
                problem = f"[axis.{axis}] sets {undone[0]}, but a later axis overrides it"
                found.setdefault(f"{problem}; move [axis.{axis}] after that axis", variant)
        if keys.get("coding.kind", "cyclic") == "cyclic" and "coding.tasks" not in keys:
            default_tasks.setdefault(keys.get("coding.load", 1) != 1, variant)
    if len(default_tasks) == 2:
        found[_DEFAULT_TASKS] = default_tasks[True]
    return found


def _try(job: RunJob) -> tuple[list[str], str | None]:
    """Load a run's data; return the names of its metrics, or the reason why it cannot start."""
    try:
        prepared = job.prepare()
        experiment = prepared.experiment
        has_estimates = experiment.evaluation.gradients and not experiment.local.trains
        later = ["estimate_error"] if has_estimates else []
        return [*prepared.evaluate(prepared.initial_model()), *later], None
    except Exception as error:  # a custom problem may raise anything
        return [], str(error) if isinstance(error, ConfigError) else describe_exception(error)


def _named_metrics(study: Study) -> list[tuple[str, str]]:
    """The key and name of each metric that the runs must provide, except the loss."""
    named = [("curves", name) for name in study.curves]
    for key, options in (("[tune] by", study.tune), ("[search] by", study.search)):
        if options is not None and options.by is not None:
            named.append((key, options.by))
    for table in study.tables:
        if isinstance(table.value, str):
            named.append(("[table] value", table.value))
        else:  # in a list, accuracy is optional
            named += [("[table] value", name) for name in table.value or () if name != "accuracy"]
    # Only a finished run shows which metrics its devices report.
    named = [(key, name) for key, name in named if not name.startswith(SITE_PREFIX)]
    given = "loss", *RunResult().totals
    return [(key, name) for key, name in named if name not in given and not is_reference(name)]
