"""`comlad study`: compute the missing runs of a study, then write and print its results."""

import json
import logging
import re
import shlex
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from comlad.config import require
from comlad.errors import ConfigError, RoundError
from comlad_lab.run import Engine
from comlad_lab.study._file import Study, Tables, find_study, read_study
from comlad_lab.study._grid import StudyResults, Trial
from comlad_lab.study._report import Report
from comlad_lab.study._run_result import RunResult, read_run
from comlad_lab.study._runner import Runner, RunOptions, UnfinishedShardsError
from comlad_lab.study._search import with_strongest_attacks
from comlad_lab.study._tuning import Choices

logger = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Changes:
    """Command-line overrides of a study file. `seeds` is a count; `seed` selects a single seed."""

    assignments: Sequence[str] = ()
    seeds: int | None = None
    engine: Engine | None = None
    seed: int | None = None
    pdf: bool = False

    def read(self, path: Path | Tables) -> Study:
        study = read_study(path, self.assignments)
        if self.seeds is not None:
            require(self.seeds >= 1, "--seeds", self.seeds, "must be at least 1")
            study = replace(study, seeds=tuple(range(self.seeds)))
        if self.seed is not None:
            require(0 <= self.seed < 2**63, "--seed", self.seed, "must be between 0 and 2^63 − 1")
            study = replace(study, seeds=(self.seed,))
        return replace(study, engine=self.engine or study.engine, pdf=self.pdf or study.pdf)

    def read_checked(self, path: Path | Tables) -> Study:
        """Like `read`, but raise ConfigError for an assignment that an axis overrides."""
        study = self.read(path)
        for assignment in self.assignments:
            others = [other for other in self.assignments if other != assignment]
            before = replace(self, assignments=others).read(path)
            is_new = before.experiment != study.experiment
            if is_new and [*before.variants()] == [*study.variants()]:
                message = f"--set {assignment} has no effect because an axis overrides that key"
                raise ConfigError(message, key="--set", code="conflict")
        return study

    def command(self, path: Path) -> str:
        words = [word for assignment in self.assignments for word in ("--set", assignment)]
        words += ["--seeds", str(self.seeds)] if self.seeds else []
        words += ["--engine", self.engine] if self.engine else []
        return shlex.join(["comlad", "study", path.name, *words])


def run_studies(
    paths: Sequence[Path], out: Path | None, dry_run: bool, as_json: bool, **settings: Any
) -> None:
    """Run study files, or compare runs if all paths are directories."""
    if all(path.is_dir() for path in paths):
        if dry_run or any(value for name, value in settings.items() if name not in ("pdf", "jobs")):
            message = "finished runs can only be compared; use only --out, --pdf and --json"
            raise ConfigError(message, code="conflict")
        compare_runs(paths, out or Path("out", "comparison"), as_json=as_json, pdf=settings["pdf"])
        return
    options = RunOptions(settings.pop("jobs"), settings.pop("on"), settings.pop("shard"))
    changes = Changes(**settings)
    for path in map(find_study, paths):
        study = changes.read_checked(path)
        own = out or Path("out", study.name)
        if out and len(paths) > 1:
            own = out / path.stem
        if dry_run:
            Runner(study if study.tune is None else study.tuning(), own, options).describe()
            if study.search is not None:
                print("the runs of [search] are not listed because each depends on earlier results")
            continue
        try:
            finish_study(study, options, own, as_json, changes.command(path)).log_warnings()
        except UnfinishedShardsError:
            print("other shards have not finished yet; the last one to finish writes the results")
            if study.tune is not None:
                fix = "start all shards again to run it with the tuned values"
                print(f"this study uses [tune]: {fix}")


def finish_study(
    study: Study, options: RunOptions, out: Path, as_json: bool, command: str
) -> StudyResults:
    report = Report(complete_study(study, out, replace(options, hidden=as_json)), command)
    _warn_of_dropped_runs(report, out)
    _finish(report, out, as_json)
    return report.results


def complete_study(study: Study, out: Path, options: RunOptions) -> StudyResults:
    """Compute the missing runs of a study, including those of [tune] and [search]."""
    grid = None
    trials = list[Trial]()
    if study.tune is not None:
        grid = Runner(study.tuning(), out, options).run()
        study = study.with_choice(Choices(grid).labels())
    if study.search is not None:
        study, trials = with_strongest_attacks(study, out, options)
    results = Runner(study, out, options).run(warn=grid is None)
    return replace(results, tuning=grid, trials=trials)


def compare_runs(runs: Sequence[Path], out: Path, as_json: bool = False, pdf: bool = False) -> None:
    """Write and print a table that compares the output directories of `comlad run`.

    Runs that differ only in their seed share a row. A second run with the same seed, for example
    on different device data, gets its own row.
    """
    groups: dict[str, dict[int, RunResult]] = {}
    firsts: dict[str, tuple[Path, Tables]] = {}  # the first run of each group
    found_runs = {directory: read_run(directory) for directory in runs}
    starts = {(each.get("start_from"), each["seed"]) for each, _ in found_runs.values()}
    seeds_of_start = Counter(start for start, _ in starts)
    for directory, (experiment, result) in found_runs.items():
        seed = experiment.pop("seed")
        # Each seed may start from its own model, such as out/clean-0.
        if (start := experiment.get("start_from")) and seeds_of_start[start] == 1:
            experiment["start_from"] = re.sub(rf"(.*\D)0*{seed}(?!\d)", r"\1{seed}", start)
        key = json.dumps(experiment, sort_keys=True)
        while seed in groups.get(key, {}):
            key += " again"
        firsts.setdefault(key, (directory, experiment))
        groups.setdefault(key, {})[seed] = result
    names = Counter(first["name"] for _, first in firsts.values())
    labels = {
        key: first["name"] if names[first["name"]] == 1 else str(directory)
        for key, (directory, first) in firsts.items()
    }
    seeds = {labels[key]: tuple(sorted(own)) for key, own in groups.items()}
    if len(set(seeds.values())) > 1:
        found = "; ".join(f"{name}: {', '.join(map(str, own))}" for name, own in seeds.items())
        message = f"all experiments must have been run with the same seeds, but found {found}"
        raise ConfigError(message, key="seeds", code="mismatch")
    shown = "problem", "devices", "attack"  # in the captions of the figures
    axis = {labels[key]: {x: own.get(x, {}) for x in shown} for key, (_, own) in firsts.items()}
    study = Study(
        name=out.name,
        experiment={"rounds": experiment["rounds"]},
        directory=Path(),
        axes={"experiment": axis},
        seeds=next(iter(seeds.values())),
        pdf=pdf,
    )
    results: dict[tuple[str, ...], list[RunResult]]
    results = {(labels[key],): [own[seed] for seed in study.seeds] for key, own in groups.items()}
    _finish(Report(StudyResults(study, results)), out, as_json)


def _warn_of_dropped_runs(report: Report, out: Path) -> None:
    """Warn if the report in `out` contains runs that the new report lacks."""

    def finished(results: dict[str, Any]) -> set[str]:
        runs = (run for run in results["runs"] if run["failure"] is None)
        return {json.dumps([x["seed"], x["rounds"], x["metrics"]], sort_keys=True) for x in runs}

    with suppress(OSError, ValueError, KeyError, TypeError):  # there is no readable report
        if finished(json.loads((out / "results.json").read_bytes())) - finished(report.to_json()):
            message = "replacing the report in %s; its earlier runs are kept in %s"
            logger.warning(message, out, out / "runs")


def _finish(report: Report, out: Path, as_json: bool) -> None:
    """Write and print the results; raises RoundError if every run failed."""
    report.write(out)
    if as_json:
        print(json.dumps(report.to_json(curves=False), indent=2))
    else:
        report.print(out)
    if not report.results.finished:
        raise RoundError(f"every run failed; see {out / f'{report.results.study.name}.md'}")
