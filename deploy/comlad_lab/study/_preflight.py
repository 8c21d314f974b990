"""Find the mistakes in a study before any run starts: misleading labels, and unknown metrics."""

import json
from collections.abc import Iterable, Iterator, Sequence

from comlad.config import is_reference
from comlad.errors import ConfigError, describe_exception
from comlad.runs import SITE_PREFIX
from comlad_lab.study._file import Study, Variant, leaves, require_known
from comlad_lab.study._run_result import RunResult
from comlad_lab.study._workers import Job


def confounds(study: Study, variants: Sequence[Variant]) -> dict[str, Variant]:
    """The warnings about misleading labels, each with the first variant that it applies to."""
    found: dict[str, Variant] = {}
    for warning, variant in (*_undone_changes(study, variants), *_implied_tasks(variants)):
        found.setdefault(warning, variant)
    return found


def _undone_changes(study: Study, variants: Sequence[Variant]) -> Iterator[tuple[str, Variant]]:
    """Find keys that a later axis overrides, unless it only switches the attack off."""
    for variant in variants:
        final = dict(leaves(variant.tables))
        _, chosen = study.chosen.get(tuple(variant.labels.values()), ("", {}))
        off = ["devices.byzantine"] if final.get("devices.byzantine") == 0 else []
        exempt = ("network.", *off, *chosen)  # links are not in the tables
        for axis, label in variant.labels.items():
            for key, value in leaves(study.axes[axis][label]):
                if final.get(key) != value and not key.startswith(exempt):
                    warning = (
                        f"[axis.{axis}] sets {key}, but a later axis overrides it; move "
                        f"[axis.{axis}] after that axis"
                    )
                    yield warning, variant
                    break


def _implied_tasks(variants: Sequence[Variant]) -> Iterator[tuple[str, Variant]]:
    """Find loads that are compared with different defaults of `tasks`."""
    by_default: dict[bool, Variant] = {}
    for variant in variants:
        keys = dict(leaves(variant.tables.get("coding", {})))
        if keys.get("kind", "cyclic") == "cyclic" and "tasks" not in keys:
            by_default.setdefault(keys.get("load", 1) != 1, variant)
    if len(by_default) == 2:
        warning = (
            '[coding] tasks defaults to "redrawn" here but to "fixed" for load 1, so a gain may '
            "come from reshuffled data rather than redundancy; set tasks explicitly"
        )
        yield warning, by_default[True]


def check_values(study: Study, jobs: Iterable[Job], found: Iterable[RunResult] = ()) -> None:
    """Raise ConfigError if the study names a metric that no finished or planned run has."""
    totals = RunResult().totals
    metrics = dict.fromkeys(name for run in found for name in run.metrics)
    wanted = [(key, name) for key, name in _named_values(study) if name not in totals]
    # Try one job per dataset; otherwise a misspelled name would load the data of every run.
    keys = "problem", "evaluation"
    for job in {str([job.tables.get(key) for key in keys]): job for job in jobs}.values():
        if all(name in metrics for _, name in wanted):
            return
        metrics |= dict.fromkeys(_try(job)[0])
    for key, name in wanted if metrics else ():  # without metrics, the runs report their errors
        require_known(key, name, [*metrics, *totals])


def start_failures(jobs: Iterable[Job]) -> Iterator[str | None]:
    """The reason why each run cannot start. Runs that differ only in the attack are tried once."""
    tried: dict[str, str | None] = {}
    for job in jobs:
        tables = {k: v for k, v in job.tables.items() if k not in ("name", "attack")}
        if (key := json.dumps([tables, job.data], sort_keys=True, default=str)) not in tried:
            tried[key] = _try(job)[1]
        yield tried[key]


def _try(job: Job) -> tuple[list[str], str | None]:
    """Load a run's data; return the names of its metrics, or the reason why it cannot start."""
    try:
        prepared = job.prepare()
        later = ["estimate_error"] if prepared.experiment.evaluation.gradients else []
        return [*prepared.evaluate(prepared.initial_model()), *later], None
    except Exception as error:  # a custom problem may raise anything
        return [], str(error) if isinstance(error, ConfigError) else describe_exception(error)


def _named_values(study: Study) -> Iterator[tuple[str, str]]:
    """The key and name of each value that the runs must provide, except the loss."""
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
    return ((key, name) for key, name in named if name != "loss" and not is_reference(name))
