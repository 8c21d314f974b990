"""The runs of results.csv, for `make check-results`."""

import logging
from pathlib import Path
from tempfile import TemporaryDirectory

from study import METRICS, SEEDS, compute, forking_command, runs_of
from tasks import Run


def runs():
    return [run._asdict() for seed in SEEDS for run in runs_of(seed)]


def rerun(run):
    logging.disable(logging.WARNING)
    with TemporaryDirectory() as scratch, forking_command(Path(scratch)) as command:
        values = compute(Run.parse(run.values()), command, Path(scratch))
    return run | dict(zip(METRICS, values, strict=True))
