"""Plan the runs of a study, find mistakes before any run starts, and compute the missing runs."""

import json
import logging
import sys
from collections.abc import Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from dataclasses import dataclass, replace
from functools import cache
from itertools import chain
from pathlib import Path

from comlad.algorithms.coding import cyclic_load, task_mode
from comlad.config.checks import error_context, invalid_value_error, require
from comlad.errors import ConfigError, Notice, describe_exception, log_notice, log_notices
from comlad.experiment.descriptions import describe_overridden
from comlad.experiment.experiment import Experiment, ExternalAttack
from comlad.experiment.toml_tables import is_experiment_key, read_experiment, write_experiment
from comlad.plugins.files import load_references, without_directories
from comlad.system.files import writing
from comlad.system.threads import available_cores
from comlad_cli.engines.interrupts import interrupt_on_signals
from comlad_cli.engines.run import RunSettings, describe_hardware
from comlad_cli.output.progress import progress_bar
from comlad_cli.study.file import (
    Study,
    Tables,
    Variant,
    leaves,
    merge_tables,
    require_free_axis_names,
)
from comlad_cli.study.grid import StudyResults
from comlad_cli.study.hosts import check_experiments, prepare_hosts, reuse_warning
from comlad_cli.study.run_result import RunResult, load_result, result_key, save_result, sha256_of
from comlad_cli.study.script_models import ScriptModels, UnseededScriptError
from comlad_cli.study.splits import split_warnings
from comlad_cli.study.warnings import Occurrence, failure_warning, log_doubts, once_per_code
from comlad_cli.study.workers import (
    RunJob,
    Submit,
    dask_cluster,
    planning_warnings,
    run_jobs,
    worker_processes,
)
from comlad_deploy.local import local_gpus
from comlad_deploy.namespaces import check_requirements
from comlad_server.records.metrics import describe_metrics
from comlad_server.setup.features.scripts import check_local_devices

logger = logging.getLogger(__name__)

_UNUSED_ATTACK_WARNING = Notice(
    "attack-without-attackers",
    "[attack] has no effect because [devices] byzantine = 0; set devices.byzantine in [experiment]",
)


@dataclass(frozen=True, slots=True)
class RunOptions:
    """Where and how the runs of a study are computed. None of these options affects the models.

    Args:
        jobs: The number of parallel runs on this machine (default: one per core, or a single run
            with the processes engine).
        on: The address of a Dask cluster that computes the runs, as "dask://HOST:PORT".
        shard: "I/N" computes only the I-th of N parts of the runs. All shards must share the output
            directory.
        hidden: Whether to hide the progress.
        keep_runs: Whether to keep the output directory of each networked run.
        use_cache: If false, runs are computed again even if they are in the cache.
        allows_unseeded_script: Whether the first training script may build a random initial model.
    """

    jobs: int | None = None
    on: str | None = None
    shard: str | None = None
    hidden: bool = False
    keep_runs: bool = False
    use_cache: bool = True
    allows_unseeded_script: bool = False

    def __post_init__(self) -> None:
        require(self.jobs is None or self.jobs >= 1, "--jobs", self.jobs, "must be at least 1")
        self.shard_numbers()  # raises ConfigError if `shard` is malformed

    def shard_numbers(self) -> tuple[int, int]:
        """The zero-based index of the shard, and the number of shards."""
        index, _, total = (self.shard or "1/1").partition("/")
        are_numbers = index.isdecimal() and total.isdecimal()
        if not are_numbers or not 1 <= int(index) <= int(total):
            raise invalid_value_error(
                "--shard", self.shard, "must be I/N with 1 ≤ I ≤ N, such as 3/10"
            )
        return int(index) - 1, int(total)


class UnfinishedShardsError(Exception):
    """This shard has finished, but the results of other shards are still missing."""


class Runner:
    """Plans the runs of a study, and computes those that are not in the cache.

    A variant whose settings do not fit together does not stop the study. Its runs are reported as
    failed.

    Args:
        study: The study. Its [tune] table is left to `complete_study`.
        out: The output directory. The cache is its subdirectory `runs`.
        options: Where and how the runs are computed.

    Raises:
        ConfigError: No variant is valid, or any variant has a typo, an unusable component or an
            unseeded script.
    """

    def __init__(self, study: Study, out: Path, options: RunOptions) -> None:
        if study.engine == "processes" and options.on is not None:
            raise ConfigError('--on requires engine = "inprocess"', key="--on", code="conflict")

        self._study = study
        self._options = options
        self._cache_directory = out / "runs"
        self._script_models = ScriptModels(
            self._cache_directory, first_may_be_unseeded=options.allows_unseeded_script
        )
        self._variants = {tuple(variant.labels.values()): variant for variant in study.variants()}
        self._warnings = confounds(study)
        self._experiment_warnings: list[Occurrence] = []
        self._uploaded_bytes = 0  # to the hosts, before the runs
        self._cached_digest = cache(sha256_of)  # many runs share their data

        self._jobs_by_variant: dict[tuple[str, ...], list[RunJob]] = {}
        self._errors_by_variant: dict[tuple[str, ...], ConfigError] = {}
        for labels, variant in self._variants.items():
            _load_plugins(variant)
            try:
                self._jobs_by_variant[labels] = [
                    self._plan_job(variant, seed) for seed in study.seeds
                ]
            except ConfigError as error:
                # A study that asks for a removed feature, such as privacy, must not run without it.
                # A typo or an unseeded script is not a result of the method either.
                is_unseeded = isinstance(error, UnseededScriptError)
                if error.code == "removed" or is_unseeded or _is_typo(error):
                    raise _variant_error(variant, error) from error
                self._errors_by_variant[labels] = error

        if not self._jobs_by_variant:
            # No variant is valid, so report the first variant's error.
            labels, first_error = next(iter(self._errors_by_variant.items()))
            raise _variant_error(self._variants[labels], first_error)
        self.jobs = [job for jobs in self._jobs_by_variant.values() for job in jobs]
        if study.hosts:
            check_experiments(self.jobs)

        self._experiments = {
            labels: jobs[0].experiment() for labels, jobs in self._jobs_by_variant.items()
        }
        self._warn_of_unequal_defaults()
        self._with_unused_attack = list(self._variants_with_unused_attack())
        for labels in self._with_unused_attack:
            variant_name = str(self._variants[labels])
            self._experiment_warnings.append(Occurrence(_UNUSED_ATTACK_WARNING, variant_name))
        self._warn_of_overridden_presets()
        for warning, labels in split_warnings(study, self._experiments):
            self._warnings[warning] = self._variants[labels]

    def _warn_of_unequal_defaults(self) -> None:
        """Warn if f selects different aggregators for variants that name none."""
        defended = []
        undefended = []
        for labels, experiment in self._experiments.items():
            filled_keys = chain(*experiment.filled_in.values())  # such as those of a preset
            is_named = _has_chosen(experiment, "aggregator", "kind")
            if experiment.has_default_defense:
                defended.append(self._variants[labels])
            elif not (experiment.devices.tolerated or is_named or "aggregator.kind" in filled_keys):
                undefended.append(self._variants[labels])

        if defended and undefended:
            warning = _defaults_warning(
                f"has f = 0 and so no defense, whereas {defended[0]} has the default defense",
                key="devices.tolerate",
            )
            self._warnings[warning] = undefended[0]

    def _variants_with_unused_attack(self) -> Iterator[tuple[str, ...]]:
        """Yield the labels of each variant with an attack but no attackers, except for controls.

        A control has a label that sets `devices.byzantine`, or an attack that other variants use.
        """
        used_attacks = [
            _attack_table(experiment)
            for experiment in self._experiments.values()
            if experiment.devices.byzantine_count
        ]
        for labels, experiment in self._experiments.items():
            variant = self._variants[labels]
            if experiment.attack is None or _attack_table(experiment) in used_attacks:
                continue
            overrides = [self._study.axes[axis][label] for axis, label in variant.labels.items()]
            if not any("byzantine" in tables.get("devices", {}) for tables in overrides):
                yield labels

    def _warn_of_overridden_presets(self) -> None:
        """Warn if the common experiment overrides a preset. An axis does so on purpose.

        Warns:
            preset-overridden: The study's common settings override a part of a variant's preset.
                Fix: To compare the unchanged preset, move those settings to the variants that need
                them.
        """
        for labels, experiment in self._experiments.items():
            variant = self._variants[labels]
            overrides = [self._study.axes[axis][label] for axis, label in variant.labels.items()]
            varied = {name for tables in overrides for name in tables}
            text = describe_overridden(experiment)
            if text and not varied.issuperset(experiment.overridden_tables):
                warning = Notice("preset-overridden", text)
                self._experiment_warnings.append(Occurrence(warning, str(variant)))

    def _plan_job(self, variant: Variant, seed: int) -> RunJob:
        """Check the experiment of one run, note its warnings, and return its job."""
        study = self._study
        tables = study.run_of(variant, seed)
        experiment = read_experiment(tables)
        _check_own_devices(experiment, study)
        if experiment.needs_script_model:
            initial = str(self._script_models.file_for(experiment))
            tables = {**tables, "problem": {**tables["problem"], "initial": initial}}
            experiment = read_experiment(tables)

        key = result_key(
            experiment,
            study.engine,
            digest_of=self._cached_digest,
            hosts=study.hosts,
        )

        warnings = planning_warnings(study, experiment)
        self._experiment_warnings += [Occurrence(warning, str(variant)) for warning in warnings]

        keeps_files = self._options.keep_runs or bool(study.hosts)
        return RunJob(
            key=key,
            name=f"{variant}, seed {seed}",
            tables=experiment.chosen,
            engine=study.engine,
            out=self._cache_directory / key if keeps_files else None,
            files_home=self._cache_directory / key,
            hosts=study.hosts,
        )

    def describe(self) -> None:
        """Print whether each run is finished, missing or invalid, without training."""
        cached = self._load_results(job.key for job in self.jobs)
        finished_keys = {key for key, run in cached.items() if run.is_reusable}
        # A setup is an experiment without its name and its attack. Each setup is tried only once.
        # This maps it to the reason why it cannot start, or to None if it can.
        failures: dict[str, str | None] = {}
        finished_count = 0
        invalid_count = 0
        for job in self.jobs:
            if job.key in finished_keys:
                finished_count += 1
                print(f"finished  {job.name}")
                continue

            tables = {key: job.tables[key] for key in job.tables if key not in ("name", "attack")}
            setup = json.dumps(tables, sort_keys=True, default=str)
            if setup not in failures:
                failures[setup] = _start_failure(job)
            if failures[setup]:
                invalid_count += 1
                print(f"invalid   {job.name}: {failures[setup]}")
            else:
                print(f"missing   {job.name}")

        for labels, error in self._errors_by_variant.items():
            print(f"invalid   {self._variants[labels]}: {error}")
        log_notices(logger, self._setting_warnings())  # a dry run writes no report

        print(f"{len(self.jobs)} runs, {finished_count} finished, {invalid_count} cannot start")

    def run(self, *, warn: bool = True) -> StudyResults:
        """Compute the missing runs of this shard, and return the results of the whole study.

        Args:
            warn: Whether to log the warnings about the variants first.

        Raises:
            UnfinishedShardsError: The results of other shards are still missing.
        """
        if warn:
            invalid_variants = once_per_code(
                Occurrence(failure_warning(str(error)), str(self._variants[labels]))
                for labels, error in self._errors_by_variant.items()
            )
            log_doubts([*invalid_variants, *self._setting_warnings()])

        jobs = {job.key: job for job in self.jobs}  # identical runs are computed once
        results = self._load_results(jobs) if self._options.use_cache else {}
        finished_keys = {key for key, result in results.items() if result.is_reusable}
        missing = [
            job for key, job in jobs.items() if key not in finished_keys and self._is_in_shard(key)
        ]
        if self._study.hosts and finished_keys:
            log_notice(logger, reuse_warning(len(finished_keys), self._cache_directory))
        if missing:
            results.update(self._compute(missing, cached_count=len(finished_keys)))

        results.update(self._load_results(jobs.keys() - results.keys()))  # from other shards
        if len(results) < len(jobs):
            raise UnfinishedShardsError

        runs = {}
        for labels in self._variants:
            if labels in self._errors_by_variant:
                failure = str(self._errors_by_variant[labels])
                runs[labels] = [RunResult(failure=failure) for _ in self._study.seeds]
            else:
                runs[labels] = [results[job.key] for job in self._jobs_by_variant[labels]]
        for labels in self._with_unused_attack:  # their attack never began
            runs[labels] = [replace(run, attack_start=run.closed) for run in runs[labels]]
        return StudyResults(
            self._study,
            runs,
            setting_warnings=self._setting_warnings(),
            uploaded_bytes=self._uploaded_bytes,
        )

    def _setting_warnings(self) -> list[Notice]:
        confounded = [each.with_prefix(f"{variant}: ") for each, variant in self._warnings.items()]
        return [*confounded, *once_per_code(self._experiment_warnings)]

    def _is_in_shard(self, key: str) -> bool:
        index, shards = self._options.shard_numbers()
        return int(key, 16) % shards == index  # a key is a hexadecimal digest

    def _compute(self, jobs: Sequence[RunJob], cached_count: int) -> dict[str, RunResult]:
        """Compute and cache runs, with a progress bar or, without a terminal, one line per run."""
        if any(job.engine == "processes" and job.experiment().network for job in jobs):
            check_requirements()
        if self._study.hosts:
            self._uploaded_bytes += prepare_hosts(jobs)
        with writing(self._cache_directory):  # fail before anything is computed
            self._cache_directory.mkdir(parents=True, exist_ok=True)

        results = {}
        total = cached_count + len(jobs)
        bar = None if self._options.hidden else progress_bar(total)
        no_bar = nullcontext(lambda done, text: None)
        with bar or no_bar as show_progress:
            show_progress(cached_count, "runs")
            with interrupt_on_signals(), self._start_workers(jobs) as submit:
                for done, (job, result) in enumerate(run_jobs(submit, jobs), cached_count + 1):
                    save_result(self._cache_directory / f"{job.key}.json", job.tables, result)
                    require_free_axis_names(self._study.axes, result.metrics)
                    results[job.key] = result

                    metrics = _describe_metrics(result, self._study)
                    text = f"{job.name}: {result.failure or metrics or 'finished'}"
                    needs_line = bar is None or result.failure is not None
                    if needs_line and not self._options.hidden:
                        print(f"{done}/{total}  {text}", file=sys.stderr, flush=True)
                    show_progress(done, text)
        return results

    def _load_results(self, keys: Iterable[str]) -> dict[str, RunResult]:
        results = {}
        for key in keys:
            result = load_result(self._cache_directory / f"{key}.json")
            if result is not None:
                results[key] = result
        return results

    def _start_workers(self, jobs: Sequence[RunJob]) -> AbstractContextManager[Submit]:
        if self._options.on is not None:
            return dask_cluster(self._options.on)
        # The processes of a single networked run already use all cores.
        default = 1 if self._study.engine == "processes" else available_cores()
        count = min(self._options.jobs or default, len(jobs))

        gpus = []
        with suppress(ConfigError):  # only this run fails, in its worker
            experiment = jobs[0].experiment()
            gpus = local_gpus(experiment)
            settings = RunSettings(self._study.engine, hosts=jobs[0].hosts)
            line = describe_hardware(experiment, settings, count)
            if line and not self._options.hidden:
                print(line, file=sys.stderr, flush=True)
        return worker_processes(count, gpus)


def _describe_metrics(result: RunResult, study: Study) -> str:
    """The final metrics that the study's tables name, or the first two if they name none."""
    final = result.final
    in_tables = {value for table in study.tables for value in table.values}
    names = [name for name in final if name in in_tables] or list(final)[:2]
    return ", ".join(describe_metrics({name: final[name] for name in names}))


def _load_plugins(variant: Variant) -> None:
    """Raise ConfigError if a variant's Python files are missing, broken or have the same name."""
    keys = filter(is_experiment_key, variant.tables)
    tables = {key: variant.tables[key] for key in keys if key not in ("name", "script")}
    if isinstance(tables.get("preset"), str):
        tables["preset"] = {"kind": tables["preset"]}
    with error_context(f"{variant}:"):
        without_directories(load_references(tables))


def _is_typo(error: ConfigError) -> bool:
    """Return True for an unknown name or file, a value of the wrong type, or an unusable kind."""
    if error.code in ("unknown-name", "renamed", "wrong-type", "unreadable", "unavailable"):
        return True
    return error.key.rpartition(".")[2] == "kind" and error.code != "conflict"


def _check_own_devices(experiment: Experiment, study: Study) -> None:
    """Raise ConfigError if the study cannot start its own devices."""
    if isinstance(experiment.attack, ExternalAttack):
        experiment.check_compatibility(study.engine)  # only the processes engine can start it
    if not study.hosts:  # otherwise the program need not exist on this machine
        experiment.check_attack_program()
    check_local_devices(experiment)


def confounds(study: Study) -> dict[Notice, Variant]:
    """Find settings that make a comparison misleading, such as a label that has no effect.

    Returns:
        A map from each warning to the first variant that it applies to.

    Warns:
        axis-overridden: A later axis overrides a key that an earlier axis sets.
            Fix: Move the earlier axis after the later one.
    """
    warnings: dict[Notice, Variant] = {}
    # The variants that leave `coding.tasks` to a default or to their preset.
    reshuffled_with_redundancy = []
    fixed_without_redundancy = []
    for variant, experiment in study.valid_variants():
        for axis, key in _overridden_keys(study, variant, experiment):
            problem = f"[axis.{axis}] sets {key}, but a later axis overrides it"
            notice = Notice("axis-overridden", f"{problem}; move [axis.{axis}] after that axis")
            warnings.setdefault(notice, variant)

        load = cyclic_load(experiment.coding)
        if load is None or _has_chosen(experiment, "coding", "tasks"):
            continue
        tasks = task_mode(experiment.coding)
        if load > 1 and tasks in ("redrawn", "rotating"):
            reshuffled_with_redundancy.append((variant, tasks))
        elif load == 1 and tasks == "fixed":
            fixed_without_redundancy.append(variant)

    if reshuffled_with_redundancy and fixed_without_redundancy:
        variant, tasks = reshuffled_with_redundancy[0]
        notice = _defaults_warning(
            f'[coding] tasks defaults to "{tasks}" here but to "fixed" for load 1, so a gain may '
            "come from reshuffled data rather than redundancy",
            key="coding.tasks",
        )
        warnings[notice] = variant
    return warnings


def _defaults_warning(problem: str, key: str) -> Notice:
    """The warning for variants that are not comparable unless the study sets `key`.

    Warns:
        defaults-differ: Variants get a different default defense or different default tasks, which
            may explain their results.
            Fix: Set the key that the message names for the whole study.
    """
    return Notice("defaults-differ", f"{problem}; set {key} for the whole study")


def _has_chosen(experiment: Experiment, table: str, key: str) -> bool:
    """Return True if the study itself sets a key, instead of a preset or a default."""
    return key in experiment.chosen.get(table, {})


def _attack_table(experiment: Experiment) -> Tables:
    """The resolved [attack], without the keys whose defaults depend on the attackers."""
    table = write_experiment(experiment).get("attack", {})
    return {key: table[key] for key in table if key not in ("f", "tolerate", "aggregator")}


def _overridden_keys(
    study: Study, variant: Variant, experiment: Experiment
) -> Iterator[tuple[str, str]]:
    """Yield each axis whose label a later axis partly undoes, with the first affected key."""
    # Some overrides are intended: those of the network, those chosen by tuning, and the removal of
    # all attackers.
    exempt_prefixes = ["network."]
    labels = tuple(variant.labels.values())
    if labels in study.chosen:
        _, chosen_overrides = study.chosen[labels]
        exempt_prefixes.extend(chosen_overrides)
    if not experiment.devices.byzantine_count:
        exempt_prefixes.append("devices.byzantine")

    # A preset or a default may restore a value, and a preset has two spellings.
    settings = dict(leaves(write_experiment(experiment))) | dict(leaves(variant.tables))
    settings["preset"] = experiment.preset_name
    settings["preset.kind"] = experiment.preset_name

    for axis, label in variant.labels.items():
        overrides = study.axes[axis][label]
        undone_keys = [
            key
            for key, value in leaves(overrides)
            if settings.get(key) != value and not key.startswith(tuple(exempt_prefixes))
        ]
        # A single key may have no meaning for this variant, such as `trim` for the mean.
        is_meaningless = len(undone_keys) == 1 and (
            study.resolve(merge_tables(variant.tables, overrides)) is None
        )
        if undone_keys and not is_meaningless:
            yield axis, undone_keys[0]


def _start_failure(job: RunJob) -> str | None:
    """Load a run's data and evaluate its initial model; return the reason if that fails."""
    try:
        prepared = job.prepare()
        prepared.evaluate(prepared.initial_model())
    except ConfigError as error:
        return str(error)
    except Exception as error:  # a custom problem may raise anything
        return describe_exception(error)
    return None


def _variant_error(variant: Variant, error: ConfigError) -> ConfigError:
    return ConfigError(f"{variant}: {error}", key=error.key, code=error.code)
