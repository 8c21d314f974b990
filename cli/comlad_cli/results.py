"""Load results into pandas, with one row per round of a run or one row per run of a study."""

import csv
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

from comlad.config.checks import require_packages
from comlad.errors import ConfigError
from comlad_server.records.reader import RunReader, translate_read_errors

if TYPE_CHECKING:  # pandas is optional
    from pandas import DataFrame

__all__ = ["data_frame", "load_results"]


def load_results(*directories: str | Path) -> DataFrame:
    """Load runs (one row per round) or studies (one row per run).

    Runs have the column `run` (the directory) and columns for the metrics, the reply counts, and
    the cumulative bytes and seconds. Studies have the column `study` and the columns of
    results.csv. Missing and non-finite values are NaN.

    Args:
        directories: Output directories. A run may still be in progress.

    Raises:
        ConfigError: pandas is missing, a directory has no results, or runs and studies are mixed.
    """
    studies = [directory for directory in directories if Path(directory, "results.csv").exists()]
    if 0 < len(studies) < len(directories):
        message = f"{studies[0]} contains a study; load studies and single runs separately"
        raise ConfigError(message, code="conflict")
    if studies:
        return data_frame(_study_rows(studies))
    return data_frame(_run_rows(directories))


def data_frame(rows: Iterable[Mapping[str, Any]]) -> DataFrame:
    """Build a DataFrame from rows; raises ConfigError if pandas is not installed."""
    require_packages("loading results", "pandas")
    from pandas import DataFrame

    return DataFrame(list(rows))


def _run_rows(directories: Iterable[str | Path]) -> Iterator[dict[str, Any]]:
    for directory in directories:
        for row in RunReader(Path(directory)).rows():
            yield {"run": str(directory), **row}


def _study_rows(directories: Iterable[str | Path]) -> Iterator[dict[str, Any]]:
    """The rows of each study's results.csv."""
    for directory in directories:
        file = Path(directory, "results.csv")
        with translate_read_errors(file), file.open(encoding="utf-8", newline="") as lines:
            for row in csv.DictReader(lines):
                yield {"study": str(directory), **row, **_numbers(row)}


def _numbers(row: Mapping[str, str]) -> dict[str, float]:
    """Parse the numeric columns of results.csv, which start at `seed` and end before `failure`.

    The other columns stay strings, even if a label looks like "0.10" or "None".
    """
    columns = list(row)
    numbers = {}
    for column in columns[columns.index("seed") : columns.index("failure")]:
        text = row[column]
        numbers[column] = int(text) if text.isdecimal() else float(text)
    return numbers
