"""The runs of results.csv, for `make check-results`."""

import logging
from collections.abc import Iterator, Mapping
from contextlib import chdir, redirect_stdout
from io import StringIO
from itertools import product
from tempfile import TemporaryDirectory
from typing import Any

from bench.real_tables import SEEDS, SETTINGS, TABLES, runs_on_table


def runs() -> Iterator[dict[str, Any]]:
    for table, setting, seed in product(TABLES, SETTINGS, range(SEEDS)):
        yield {"table": table, "setting": setting, "seed": seed}


def rerun(run: Mapping[str, str]) -> dict[str, Any]:
    logging.disable(logging.WARNING)
    with TemporaryDirectory() as scratch, chdir(scratch), redirect_stdout(StringIO()):
        rows = runs_on_table(run["table"], seeds=[int(run["seed"])])
        return next(row for row in rows if row["setting"] == run["setting"])
