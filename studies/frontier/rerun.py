"""The runs of results.csv, for `make check-results`."""

from study import Run, all_runs, compute


def runs():
    return [run._asdict() for run in all_runs()]


def rerun(run):
    return compute(Run(run["task"], run["method"], run["attack"], int(run["seed"])))
