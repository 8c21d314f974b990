"""Results of runs for pandas: `comlad.results.load("out/run")` has a row for each round."""

from pathlib import Path
from typing import TYPE_CHECKING

from comlad.errors import ConfigError
from comlad.runs import RunReader

if TYPE_CHECKING:  # optional: only `load` needs it
    from pandas import DataFrame

__all__ = ["load"]


def load(*directories: str | Path) -> "DataFrame":
    """The rounds of one or several runs, as a table with a row for each round.

    The columns are `run`, the directory, and those of `comlad.runs.Totals.row`. NaN where a number
    was not measured or is not finite.

    Args:
        directories: Where `comlad run` or `comlad-server` wrote the results. A run may still be
            in progress.

    Raises:
        ConfigError: pandas is not installed, or a directory has no results of a run.
    """
    try:
        from pandas import DataFrame
    except ImportError as error:
        raise ConfigError("comlad.results.load needs pandas: pip install pandas") from error
    rows = []
    for directory in directories:
        run = RunReader(Path(directory))
        rows += [{"run": str(directory), **run.totals.row(record)} for record in run.read()]
    return DataFrame(rows)
