"""Load results into pandas, with one row per round of a run or one row per run of a study."""

import csv
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

from comlad.config import require_packages
from comlad.errors import ConfigError
from comlad.runs import RunReader, reading

if TYPE_CHECKING:  # pandas is optional
    from pandas import DataFrame

__all__ = ["data_frame", "load"]


def load(*directories: str | Path) -> "DataFrame":
    """Load runs (one row per round) or studies (one row per run).

    Runs have the column `run` (the directory) and those of `comlad.runs.RunReader.rows`. Studies
    have the column `study` and the columns of results.csv. Missing and non-finite values are NaN.

    Args:
        directories: Output directories. A run may still be in progress.

    Raises:
        ConfigError: pandas is missing, a directory has no results, or runs and studies are mixed.
    """
    studies = [each for each in directories if Path(each, "results.csv").exists()]
    if 0 < len(studies) < len(directories):
        message = f"{studies[0]} contains a study; load studies and single runs separately"
        raise ConfigError(message, code="conflict")
    if studies:
        return data_frame(row for study in studies for row in _study_rows(study))
    rows = ({"run": str(run), **row} for run in directories for row in RunReader(Path(run)).rows())
    return data_frame(rows)


def data_frame(rows: Iterable[Mapping[str, Any]]) -> "DataFrame":
    """Build a DataFrame from rows; raises ConfigError if pandas is not installed."""
    require_packages("loading results", "pandas")
    from pandas import DataFrame

    return DataFrame(list(rows))


def _study_rows(directory: str | Path) -> Iterator[dict[str, Any]]:
    """The rows of results.csv; labels stay strings, even "0.10" and "None"."""
    file = Path(directory, "results.csv")
    with reading(file), file.open(encoding="utf-8", newline="") as lines:
        for row in csv.DictReader(lines):
            columns = list(row)
            numbers = columns[columns.index("seed") : columns.index("failure")]
            parsed = {x: int(row[x]) if row[x].isdecimal() else float(row[x]) for x in numbers}
            yield {"study": str(directory), **row, **parsed}
