"""The runs of results.csv, for `make check-results`."""

from study import Run, all_runs, compute
from support.tools.published_runs.reports import NotCheckableError
from task import training_text


def runs():
    return [run._asdict() for run in all_runs()]


def rerun(run):
    try:
        training_text()
    except FileNotFoundError as error:
        raise NotCheckableError(str(error)) from error
    return compute(Run(run["size"], run["method"], run["attack"], int(run["seed"])))
