"""`comlad study`: compute the missing runs of a study, then write and print its results."""

import json
import logging
import re
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from comlad.config import Override, require
from comlad.errors import ConfigError, Notice, RoundError, log_notice, log_notices
from comlad.experiment import override_warnings
from comlad.system.paths import shell_command
from comlad_lab.engines.run import Engine
from comlad_lab.study._federation import WaitingDevices
from comlad_lab.study._file import Study, Tables, find_study, read_study
from comlad_lab.study._grid import StudyResults
from comlad_lab.study._run_result import RunResult, read_run
from comlad_lab.study._runner import Runner, RunOptions, UnfinishedShardsError
from comlad_lab.study._tuning import Choices
from comlad_server.storage.run_file import read_start_facts

if TYPE_CHECKING:  # worker processes import this module too, and need no matplotlib
    from comlad_lab.study._report import StudyReport

logger = logging.getLogger(__name__)

# The files that `StudyReport.write` may write, in addition to the page NAME.md.
_REPORT_FILE = re.compile(
    r"table\.(md|tex|csv)|results\.(csv|json)|tuning\.csv"
    r"|(curves(-.+)?|(heatmap|points|time)(-\d+)?|bytes|classes)\.(png|pdf)"
)
# These columns of results.csv mark a directory as the output of a study.
_OWN_COLUMNS = frozenset({"seed", "failure", "model_sha256"})


@dataclass(frozen=True, slots=True)
class Changes:
    """Command-line overrides of a study file.

    Args:
        overrides: Changes to the experiment.
        seeds: The number of seeds; the runs use the seeds 0 to `seeds` − 1.
        engine: The engine to use instead of the study's.
        seed: The only seed to run; takes precedence over `seeds`.
        pdf: Whether to write the figures as PDF too.
        federation: The real federation that computes the runs.
        hosts: The entries of --hosts, on which the devices run.
    """

    overrides: Sequence[Override] = ()
    seeds: int | None = None
    engine: Engine | None = None
    seed: int | None = None
    pdf: bool = False
    federation: WaitingDevices | None = None
    hosts: tuple[str, ...] = ()

    def read(self, path: Path | Tables) -> Study:
        """Read a study from a file or from tables, and apply the overrides."""
        study = read_study(path, self.overrides, hosts=self.hosts)
        if self.seeds is not None:
            require(self.seeds >= 1, "--seeds", self.seeds, "must be at least 1")
            study = replace(study, seeds=tuple(range(self.seeds)))
        if self.seed is not None:
            require(0 <= self.seed < 2**63, "--seed", self.seed, "must be between 0 and 2^63 − 1")
            study = replace(study, seeds=(self.seed,))
        if self.federation is not None:
            study = replace(study, engine="processes", federation=self.federation)
        return replace(study, engine=self.engine or study.engine, pdf=self.pdf or study.pdf)

    def read_checked(self, path: Path | Tables) -> Study:
        """Like `read`, but check the overrides; raises ConfigError if an axis undoes one."""
        study = self.read(path)
        if self.overrides:
            unchanged = replace(self, overrides=()).read(path)
            log_notices(logger, override_warnings(unchanged.experiment, self.overrides))
        for override in self.overrides:
            other_overrides = [other for other in self.overrides if other != override]
            study_without_override = replace(self, overrides=other_overrides).read(path)
            changes_experiment = study_without_override.experiment != study.experiment
            if not changes_experiment:
                continue
            if list(study_without_override.variants()) == list(study.variants()):
                message = f"--set {override} has no effect because an axis overrides that key"
                raise ConfigError(message, key="--set", code="conflict")
        return study

    def command(self, path: Path) -> str:
        """The command line that runs a study file with these overrides."""
        words = ["comlad", "study", path.name]
        for override in self.overrides:
            words += ["--set", str(override)]
        if self.seeds:
            words += ["--seeds", str(self.seeds)]
        if self.engine:
            words += ["--engine", self.engine]
        if self.federation is not None:
            words += self.federation.options()
        if self.hosts:
            words += ["--hosts", ",".join(self.hosts)]
        return shell_command(*words)


def run_studies(
    paths: Sequence[Path], out: Path | None, dry_run: bool, as_json: bool, **settings: Any
) -> None:
    """Run study files, or compare runs if all paths are directories.

    Args:
        paths: Study files, names of built-in studies, or output directories of runs.
        out: The output directory (default: out/NAME). Several studies each get a subdirectory.
        dry_run: Whether to list the runs instead of computing them.
        as_json: Whether to print the results as JSON instead of tables.
        settings: The fields `jobs`, `on` and `shard` of `RunOptions`, the fields of
            `WaitingDevices`, the text of --hosts, and any other fields of `Changes`.
    """
    if all(path.is_dir() for path in paths):
        inapplicable_values = [
            value for name, value in settings.items() if name not in ("pdf", "jobs")
        ]
        if dry_run or any(inapplicable_values):
            message = "finished runs can only be compared; use only --out, --pdf and --json"
            raise ConfigError(message, code="conflict")
        compare_runs(paths, out or Path("out", "comparison"), as_json=as_json, pdf=settings["pdf"])
        return

    hosts = _take_hosts(settings)
    federation = _take_federation(settings)
    options = RunOptions(
        jobs=settings.pop("jobs"), on=settings.pop("on"), shard=settings.pop("shard")
    )
    changes = Changes(**settings, federation=federation, hosts=hosts)
    for path in map(find_study, paths):
        study = changes.read_checked(path)
        if out is None:
            directory = Path("out", study.name)
        elif len(paths) > 1:
            directory = out / path.stem
        else:
            directory = out

        if dry_run:
            _list_runs(study, directory, options)
            continue

        command = changes.command(path)
        try:
            results = complete_study(study, directory, replace(options, hidden=as_json))
            results.log_warnings(directory)  # before the tables, which should end the output
            report_results(results, directory, as_json=as_json, command=command)
        except UnfinishedShardsError:
            print("other shards have not finished yet; the last one to finish writes the results")
            if study.tune is not None:
                fix = "start all shards again to run it with the tuned values"
                print(f"this study uses [tune]: {fix}")


def _take_hosts(settings: dict[str, Any]) -> tuple[str, ...]:
    """Remove --hosts from `settings`, and refuse the options that contradict it."""
    text = settings.pop("hosts", None)
    if text is None:
        return ()

    if settings.get("engine") == "inprocess":
        message = "--hosts cannot be combined with --engine inprocess, which starts no devices"
        raise ConfigError(f"{message}; remove one of them", key="--engine", code="conflict")
    for name in ("on", "listen"):
        if settings.get(name) is not None:
            message = f"--hosts and --{name} both choose where the devices run"
            raise ConfigError(f"{message}; remove one of them", key=f"--{name}", code="conflict")
    for name in ("keys", "insecure"):
        if settings.get(name):
            message = f"--{name} does not apply to --hosts, which creates keys for each run"
            raise ConfigError(f"{message}; remove it", key=f"--{name}", code="conflict")

    from comlad_deploy.hosts import parse_hosts  # most studies need not load cryptography

    return parse_hosts(text)


def _take_federation(settings: dict[str, Any]) -> WaitingDevices | None:
    """Remove --listen and its related options from `settings`, and check them."""
    listen = settings.pop("listen", None)
    keys = settings.pop("keys", None)
    insecure = settings.pop("insecure", False)
    if listen is None:
        if keys is not None or insecure:
            message = "--keys and --insecure require --listen HOST:PORT"
            raise ConfigError(message, key="--listen", code="missing")
        return None

    for name in ("engine", "jobs", "on", "shard"):
        if settings.get(name) is not None:
            problem = f"--{name} cannot be combined with --listen"
            reason = "the devices compute one run after another"
            raise ConfigError(f"{problem}, because {reason}", key=f"--{name}", code="conflict")
    return WaitingDevices(listen, keys=keys, insecure=insecure)


def _list_runs(study: Study, out: Path, options: RunOptions) -> None:
    """Print the runs of a dry run. Runs that depend on the results of others cannot be listed."""
    first_phase = study if study.tune is None else study.tuning()
    Runner(first_phase, out, options).describe()


def report_results(
    results: StudyResults,
    out: Path,
    *,
    as_json: bool,
    command: str,
    show: Callable[["StudyReport"], None] | None = None,
) -> None:
    """Write and print the report of a study.

    Args:
        out: The directory for the report.
        as_json: Whether to print JSON instead of tables.
        command: The command line that the report quotes for reproducing it.
        show: Prints the report in place of all its tables, unless `as_json` is true.

    Raises:
        RoundError: Every run failed.
    """
    from comlad_lab.study._report import StudyReport

    report = StudyReport(results, command)
    _warn_of_dropped_runs(report, out)
    _write_and_print(report, out, as_json, show)


def complete_study(
    study: Study, out: Path, options: RunOptions, *, warn: bool = True
) -> StudyResults:
    """Compute the missing runs of a study, including those of [tune].

    Finished runs are cached in `out`/runs. A run that fails is recorded in the results. `warn`
    selects whether the warnings about the study's settings are logged.

    Raises:
        ConfigError: No variant is valid, the study names an unknown metric, or its report would
            overwrite unrelated files in `out`.
        UnfinishedShardsError: Runs of other shards are still missing.
    """
    _require_no_unrelated_files(out, study.name)

    tuning = None
    seed_warnings = []
    if study.tune is not None:
        seed_warnings = list(_shared_seed_warnings(study))
        if warn:
            log_notices(logger, seed_warnings)
        tuning = Runner(study.tuning(), out, options).run(warn=warn)
        study = study.with_choice(Choices(tuning).labels())

    has_warned = tuning is not None
    results = Runner(study, out, options).run(warn=warn and not has_warned)
    warnings = [*seed_warnings, *results.setting_warnings]
    if tuning is not None:  # the report also keeps the warnings about labels that were not chosen
        codes = {warning.code for warning in warnings}
        warnings += [warning for warning in tuning.setting_warnings if warning.code not in codes]
    uploaded_bytes = results.uploaded_bytes + (tuning.uploaded_bytes if tuning else 0)
    return replace(
        results,
        tuning=tuning,
        setting_warnings=warnings,
        uploaded_bytes=uploaded_bytes,
    )


def _require_no_unrelated_files(out: Path, name: str) -> None:
    """Raise ConfigError if a report would overwrite files that are not an earlier report."""
    with suppress(OSError), (out / "results.csv").open(errors="replace") as file:
        if _OWN_COLUMNS.issubset(file.readline().strip().split(",")):
            return

    names = sorted(path.name for path in out.glob("*"))
    replaced = [each for each in names if each == f"{name}.md" or _REPORT_FILE.fullmatch(each)]
    if replaced:
        problem = f"the study would overwrite unrelated files in {out} ({', '.join(replaced)})"
        fix = "choose a different --out, or move them"
        raise ConfigError(f"{problem}; {fix}", key="--out", code="exists")


def _shared_seed_warnings(study: Study) -> Iterator[Notice]:
    """Warn if tuning and the final runs share seeds.

    Warns:
        tuned-on-final-seeds: Tuning uses seeds of the final runs, which biases the results toward
            lucky choices.
            Fix: Set `tune.seeds` to a count, which selects separate seeds.
    """
    if set(study.seeds).intersection(study.tuning().seeds):
        yield Notice(
            "tuned-on-final-seeds",
            "[tune] seeds includes seeds of the final runs, so the results are biased toward lucky "
            "choices; set tune.seeds to a count, which selects separate seeds",
        )


@dataclass(frozen=True, slots=True)
class _SeedGroup:
    """Finished runs that differ only in their seed."""

    experiment: Tables  # without the seed
    runs: dict[int, RunResult]  # maps each seed to its result
    directories: list[Path]  # the output directories of the runs


def compare_runs(runs: Sequence[Path], out: Path, as_json: bool = False, pdf: bool = False) -> None:
    """Write and print a table that compares the output directories of `comlad run`.

    Runs that differ only in their seed share a row. A second run with the same seed, for example
    on different device data, gets its own row.

    Raises:
        ConfigError: The rows do not all have the same seeds.
    """
    from comlad_lab.study._report import StudyReport

    _require_no_unrelated_files(out, out.name)
    runs_by_directory = {directory: _read_with_all_warnings(directory) for directory in runs}
    groups = _with_labels(_group_by_experiment(runs_by_directory))
    seeds = _common_seeds(groups)
    for group in groups.values():
        _warn_of_edited_code(group.directories)

    overrides_by_label = {}
    results: dict[tuple[str, ...], list[RunResult]] = {}
    for label, group in groups.items():
        # Keep the parts of the experiment that the figure captions describe.
        overrides_by_label[label] = {
            key: group.experiment.get(key, {}) for key in ("problem", "devices", "attack")
        }
        results[(label,)] = [group.runs[seed] for seed in seeds]

    last_experiment, _ = list(runs_by_directory.values())[-1]
    study = Study(
        name=out.name,
        experiment={"rounds": last_experiment["rounds"]},
        axes={"experiment": overrides_by_label},
        seeds=seeds,
        pdf=pdf,
    )
    report = StudyReport(StudyResults(study, results))
    report.results.log_warnings(out)
    _write_and_print(report, out, as_json)


def _read_with_all_warnings(directory: Path) -> tuple[Tables, RunResult]:
    """Like `read_run`, but include the warnings that the run has printed at its start."""
    experiment, result = read_run(directory)
    notices = [*read_start_facts(directory).notices, *result.notices]
    return experiment, replace(result, notices=list(dict.fromkeys(notices)))


def _warn_of_edited_code(directories: Sequence[Path]) -> None:
    """Warn if the runs of one row have used different versions of a Python file.

    Warns:
        seeds-mix-versions: Runs are averaged as seeds of one experiment, although a Python file was
            edited between them.
            Fix: Repeat the older runs.
    """
    first_users: dict[str, tuple[Path, str]] = {}  # maps a file to a run and its digest there
    for directory in directories:
        for file, digest in read_start_facts(directory).python_files.items():
            first_directory, first_digest = first_users.setdefault(file, (directory, digest))
            if digest != first_digest:
                notice = Notice(
                    "seeds-mix-versions",
                    f"{first_directory} and {directory} are averaged as seeds of one experiment, "
                    f"but {file} was edited between them; repeat the older runs",
                )
                log_notice(logger, notice)
                return


def _group_by_experiment(
    runs_by_directory: Mapping[Path, tuple[Tables, RunResult]],
) -> list[_SeedGroup]:
    """Group the runs whose experiments differ only in the seed."""
    start_seed_pairs = {
        (tables.get("start_from"), tables["seed"]) for tables, _ in runs_by_directory.values()
    }
    seeds_per_start = Counter(start for start, _ in start_seed_pairs)

    groups: dict[tuple[str, int], _SeedGroup] = {}
    run_counts: Counter[tuple[str, int]] = Counter()  # by settings and seed
    for directory, (tables, result) in runs_by_directory.items():
        experiment = dict(tables)
        seed = experiment.pop("seed")

        # Each seed may start from its own model. Replace the seed in such a path with a placeholder
        # (out/clean-0 becomes out/clean-{seed}), so that these runs share a group.
        start = experiment.get("start_from")
        if start and seeds_per_start[start] == 1:
            # This matches the last number that equals the seed, including any leading zeros.
            seed_pattern = rf"(.*\D)0*{seed}(?!\d)"
            experiment["start_from"] = re.sub(seed_pattern, r"\1{seed}", start)

        # A second run with the same experiment and seed belongs to a second group.
        settings = json.dumps(experiment, sort_keys=True)  # a dict is not hashable
        repetition = run_counts[settings, seed]
        run_counts[settings, seed] += 1

        key = (settings, repetition)
        group = groups.setdefault(key, _SeedGroup(experiment, runs={}, directories=[]))
        group.runs[seed] = result
        group.directories.append(directory)
    return list(groups.values())


def _with_labels(groups: Sequence[_SeedGroup]) -> dict[str, _SeedGroup]:
    """Label each group with its experiment's name or, if that is ambiguous, with its directory."""
    name_counts = Counter(group.experiment["name"] for group in groups)
    labeled = {}
    for group in groups:
        name = group.experiment["name"]
        label = name if name_counts[name] == 1 else str(group.directories[0])
        labeled[label] = group
    return labeled


def _common_seeds(groups: Mapping[str, _SeedGroup]) -> tuple[int, ...]:
    """Return the seeds that every group has. Raises ConfigError if the groups differ."""
    seeds_by_label = {label: tuple(sorted(group.runs)) for label, group in groups.items()}
    distinct_seed_sets = set(seeds_by_label.values())
    if len(distinct_seed_sets) > 1:
        listing = "; ".join(
            f"{label}: {', '.join(map(str, seeds))}" for label, seeds in seeds_by_label.items()
        )
        message = f"all experiments must have been run with the same seeds, but found {listing}"
        raise ConfigError(message, key="seeds", code="mismatch")
    return distinct_seed_sets.pop()


def _warn_of_dropped_runs(report: "StudyReport", out: Path) -> None:
    """Warn if the report in `out` contains runs that the new report lacks.

    Warns:
        report-replaced: The new report replaces one that had different runs. Those runs stay in
            `runs/`.
            Fix: To keep both reports, give each study its own --out.
    """

    def finished_runs(results: dict[str, Any]) -> set[str]:
        return {
            json.dumps([run["seed"], run["rounds"], run["metrics"]], sort_keys=True)
            for run in results["runs"]
            if run["failure"] is None
        }

    with suppress(OSError, ValueError, KeyError, TypeError):  # there is no readable report
        previous = json.loads((out / "results.json").read_bytes())
        dropped_runs = finished_runs(previous) - finished_runs(report.to_json())
        if dropped_runs:
            notice = Notice(
                "report-replaced",
                f"replacing the report in {out}; its earlier runs are kept in {out / 'runs'}",
            )
            log_notice(logger, notice)


def _write_and_print(
    report: "StudyReport",
    out: Path,
    as_json: bool,
    show: Callable[["StudyReport"], None] | None = None,
) -> None:
    """Write and print the results; raises RoundError if every run failed."""
    report.write(out)
    if as_json:
        print(json.dumps(report.to_json(curves=False), indent=2))
    elif show is not None:
        show(report)
    else:
        report.print(out)

    if not report.results.finished:
        page = out / f"{report.results.study.name}.md"
        raise RoundError(f"every run failed; see {page}")
