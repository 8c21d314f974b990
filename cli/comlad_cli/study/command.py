"""`comlad study`: compute the missing runs of a study, then write and print its results."""

import json
import logging
import re
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from comlad.config.checks import require
from comlad.config.names import unknown_name_error
from comlad.config.overrides import Override
from comlad.errors import ConfigError, Notice, RoundError, log_notices
from comlad.experiment.files import override_warnings
from comlad.paths import shell_command
from comlad_cli.engines.run import Engine
from comlad_cli.study.file import Study, Tables, find_study, read_study
from comlad_cli.study.grid import StudyResults
from comlad_cli.study.runner import Runner, RunOptions, UnfinishedShardsError
from comlad_cli.study.tuning import Choices
from comlad_deploy.hosts.destination import parse_hosts

if TYPE_CHECKING:  # worker processes import this module too, and need no matplotlib
    from comlad_cli.study.report import StudyReport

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
        hosts: The entries of --hosts, on which the devices run.
    """

    overrides: Sequence[Override] = ()
    seeds: int | None = None
    engine: Engine | None = None
    seed: int | None = None
    pdf: bool = False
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
        if self.hosts:
            words += ["--hosts", ",".join(self.hosts)]
        return shell_command(*words)


def run_studies(
    paths: Sequence[Path],
    *,
    out: Path | None,
    dry_run: bool,
    as_json: bool,
    jobs: int | None,
    on: str | None,
    shard: str | None,
    hosts: str | None,
    **settings: Any,
) -> None:
    """Run study files, and print their results.

    Args:
        paths: Study files, or names of built-in studies.
        out: The output directory (default: out/NAME). Several studies each get a subdirectory.
        dry_run: Whether to list the runs instead of computing them.
        as_json: Whether to print the results as JSON instead of tables.
        jobs: See `RunOptions`.
        on: See `RunOptions`.
        shard: See `RunOptions`.
        hosts: The value of --hosts.
        settings: The other fields of `Changes`.
    """
    if any(path.is_dir() for path in paths):
        raise unknown_name_error("command", "study DIR", known=())

    options = RunOptions(jobs=jobs, on=on, shard=shard)
    changes = Changes(hosts=parse_hosts(hosts), **settings)
    if changes.hosts and (changes.engine == "inprocess" or on is not None):
        message = "--hosts cannot be combined with --engine inprocess or --on; remove one of them"
        raise ConfigError(message, key="--hosts", code="conflict")

    for path in map(find_study, paths):
        study = changes.read_checked(path)
        if out is None:
            directory = Path("out", study.name)
        elif len(paths) > 1:
            directory = out / path.stem
        else:
            directory = out

        if dry_run:
            # The final runs of a study with [tune] depend on the results of the tuning.
            first_phase = study if study.tune is None else study.tuning()
            Runner(first_phase, directory, options).describe()
            continue

        command = changes.command(path)
        try:
            results = complete_study(study, directory, replace(options, hidden=as_json))
            results.log_warnings(directory)  # before the tables, which should end the output
            report_results(results, directory, as_json=as_json, command=command)
        except UnfinishedShardsError:
            print(
                "other shards have not finished yet; the last one to finish writes the results "
                "(with [tune], start all shards a second time)"
            )


def report_results(
    results: StudyResults,
    out: Path,
    *,
    as_json: bool,
    command: str,
    show: Callable[[StudyReport], None] | None = None,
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
    from comlad_cli.study.report import StudyReport

    report = StudyReport(results, command)
    report.write(out)
    if as_json:
        print(json.dumps(report.to_json(curves=False), indent=2))
    elif show is not None:
        show(report)
    else:
        report.print(out)

    if not results.finished:
        raise RoundError(f"every run failed; see {out / results.study.name}.md")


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

    Warns:
        tuned-on-final-seeds: Tuning uses seeds of the final runs, which biases the results toward
            lucky choices.
            Fix: Set `tune.seeds` to a count, which selects separate seeds.
    """
    _require_no_unrelated_files(out, study.name)

    if study.tune is None:
        return Runner(study, out, options).run(warn=warn)

    warnings = []
    if set(study.seeds).intersection(study.tuning().seeds):
        warnings.append(
            Notice(
                "tuned-on-final-seeds",
                "[tune] seeds includes seeds of the final runs, so the results are biased toward "
                "lucky choices; set tune.seeds to a count, which selects separate seeds",
            )
        )
    if warn:
        log_notices(logger, warnings)
    tuning = Runner(study.tuning(), out, options).run(warn=warn)
    chosen = study.with_choice(Choices(tuning).labels())
    results = Runner(chosen, out, options).run(warn=False)

    # The report also keeps the warnings about labels that were not chosen.
    warnings += results.setting_warnings
    codes = {warning.code for warning in warnings}
    warnings += [warning for warning in tuning.setting_warnings if warning.code not in codes]
    return replace(
        results,
        tuning=tuning,
        setting_warnings=warnings,
        uploaded_bytes=results.uploaded_bytes + tuning.uploaded_bytes,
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
