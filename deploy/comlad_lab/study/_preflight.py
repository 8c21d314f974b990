"""Before any run starts, find the mistakes in a study that only loading its data reveals."""

import json
from collections.abc import Iterable, Iterator

from comlad.config import is_reference
from comlad.errors import ConfigError, describe_exception
from comlad.runs import SITE_PREFIX
from comlad_lab.study._file import Study, require_known
from comlad_lab.study._run_result import RunResult
from comlad_lab.study._workers import Job


class Preflight:
    """Loads the data of runs without training, once for all runs that differ only in the attack."""

    def __init__(self) -> None:
        self._tried: dict[str, tuple[list[str], str | None]] = {}

    def failure(self, job: Job) -> str | None:
        """The reason why a run cannot start; None if it can."""
        return self._try(job)[1]

    def check_values(self, study: Study, jobs: Iterable[Job], found: Iterable[RunResult]) -> None:
        """Raise ConfigError if the study names a metric that no finished or planned run has."""
        totals = RunResult().totals
        metrics = dict.fromkeys(name for run in found for name in run.metrics)
        wanted = [(key, name) for key, name in _named_values(study) if name not in totals]
        # Try one job per dataset; otherwise a misspelled name would load the data of every run.
        keys = "problem", "evaluation"
        for job in {str([job.tables.get(key) for key in keys]): job for job in jobs}.values():
            if all(name in metrics for _, name in wanted):
                return
            metrics |= dict.fromkeys(self._try(job)[0])
        for key, name in wanted if metrics else ():  # without metrics, the runs report their errors
            require_known(key, name, [*metrics, *totals])

    def _try(self, job: Job) -> tuple[list[str], str | None]:
        """The names of a run's metrics, or the reason why it cannot start."""
        tables = {k: v for k, v in job.tables.items() if k not in ("name", "attack")}
        if (key := json.dumps([tables, job.data], sort_keys=True, default=str)) not in self._tried:
            try:
                prepared = job.prepare()
                names = [*prepared.evaluate(prepared.initial_model())]
                later = ["estimate_error"] if prepared.experiment.evaluation.gradients else []
                self._tried[key] = [*names, *later], None
            except ConfigError as error:
                self._tried[key] = [], str(error)
            except Exception as error:  # for example from a custom problem
                self._tried[key] = [], describe_exception(error)
        return self._tried[key]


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
