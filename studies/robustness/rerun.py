"""The runs of results.csv, for `make check-results`."""

from study import all_runs, compute


def runs() -> list[dict]:
    return [run.columns() for run in all_runs()]


def rerun(columns: dict) -> dict:
    return compute(next(run for run in all_runs() if run.columns().items() <= columns.items()))
