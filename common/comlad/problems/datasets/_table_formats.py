"""The cells of .csv, .tsv and .parquet files and of DataFrames, behind one interface.

A table is read in blocks of rows, because its cells take much more memory as text than as numbers.
"""

import csv
import re
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass
from functools import partial
from itertools import islice
from pathlib import PurePath
from typing import Any, Protocol

import numpy as np

from comlad.config import require_packages
from comlad.problems.datasets._samples import Array, as_data_error, check_data, data_error

_DELIMITERS = {".csv": (",", "commas"), ".tsv": ("\t", "tabs")}
_UNNAMED_INDEX = re.compile(r"__index_level_\d+__")  # in a Parquet file from pandas
_TEXT_BLOCK_ROWS = 256
_PARQUET_BLOCK_ROWS = 8192


class Block(Protocol):
    """Consecutive rows of a table."""

    @property
    def rows(self) -> int: ...

    def texts(self, column: str) -> list[str]:
        """The cells of a column as stripped text."""

    def numbers(self, column: str) -> Array | None:
        """The cells of a column as float64, or None if any of them must be read as text."""

    def place(self, row: int) -> str:
        """The location of one of these rows in the whole table, such as "line 7"."""


@dataclass(frozen=True, slots=True)
class Table:
    """A table with named columns.

    Attributes:
        source: Its name in error messages.
        header: The names of its columns.
        blocks: Reads its rows; raises ConfigError if the file is malformed.
        index_names: The named columns that pandas has marked as the index, which are not read.
    """

    source: str
    header: Sequence[str]
    blocks: Callable[[], Iterator[Block]]
    index_names: Sequence[str] = ()


def is_table_file(source: str) -> bool:
    return _suffix(source) in (*_DELIMITERS, ".parquet")


def open_table(source: str, min_columns: int = 2) -> Table:
    """Read the header of a table file; raises ConfigError if that is not possible."""
    if _suffix(source) == ".parquet":
        return _open_parquet(source)

    with closing(_delimited_rows(source)) as rows:
        _, names = next(rows, (0, []))
    header = [name.strip() for name in names]
    _, delimiter_name = _DELIMITERS[_suffix(source)]
    problem = f"the first line must contain the column names, separated by {delimiter_name}"
    check_data(len(header) >= min_columns, source, problem, "unreadable")
    return Table(source, header, partial(_delimited_blocks, source, header))


def data_frame_table(source: str, frame: Any) -> Table:
    """View a DataFrame of pandas or Polars as a table."""
    columns = {str(name).strip(): _as_texts(frame[name].to_list()) for name in frame.columns}
    block = _TextBlock(columns, positions=range(1, len(frame) + 1), unit="row")
    return Table(source, list(columns), lambda: iter([block] if block.rows else []))


@dataclass(frozen=True, slots=True)
class _TextBlock:
    columns: dict[str, Any]
    positions: Sequence[int]
    unit: str

    @property
    def rows(self) -> int:
        return len(self.positions)

    def texts(self, column: str) -> list[str]:
        return [cell.strip() for cell in self.columns[column]]

    def numbers(self, column: str) -> Array | None:
        cells = self.columns[column]
        if "_" in "".join(cells):  # float() would read the range 70_80 as 7080
            return None
        try:
            return np.fromiter(map(float, cells), np.float64, count=len(cells))
        except ValueError:
            return None

    def place(self, row: int) -> str:
        return f"{self.unit} {self.positions[row]}"


def _delimited_blocks(source: str, header: Sequence[str]) -> Iterator[Block]:
    with closing(_delimited_rows(source)) as all_rows:
        numbered_rows = ((line, row) for line, row in islice(all_rows, 1, None) if row)
        while batch := list(islice(numbered_rows, _TEXT_BLOCK_ROWS)):
            for line, row in batch:
                _check_width(source, line, len(row), len(header))
            lines, rows = zip(*batch, strict=True)
            columns = zip(*rows, strict=True)
            yield _TextBlock(dict(zip(header, columns, strict=True)), lines, unit="line")


def _delimited_rows(source: str) -> Generator[tuple[int, list[str]], None, None]:
    """Yield the line number and the cells of each row, including the header."""
    suffix = _suffix(source)
    delimiter, _ = _DELIMITERS[suffix]
    with (
        as_data_error(source, f"cannot be read as a {suffix} file in UTF-8"),
        open(source, encoding="utf-8-sig", newline="") as file,
    ):
        # Without `strict`, an unclosed quote turns all remaining lines into one value.
        reader = csv.reader(file, delimiter=delimiter, strict=True)
        try:
            for row in reader:
                yield reader.line_num, row
        except csv.Error as error:
            problem = f"line {reader.line_num} is malformed ({error}); check its quotes"
            raise data_error(source, problem, "unreadable") from error


def _check_width(source: str, line: int, values: int, columns: int) -> None:
    if values == columns:
        return
    problem = f"line {line} has {values} values for {columns} columns"
    if line == 2 and values == columns + 1:
        problem += "; in R, call write.table with row.names = FALSE"
    raise data_error(source, problem, "unreadable")


@dataclass(frozen=True, slots=True)
class _ParquetBlock:
    batch: Any
    first_row: int

    @property
    def rows(self) -> int:
        return int(self.batch.num_rows)

    def texts(self, column: str) -> list[str]:
        return _as_texts(self._cells(column).to_pylist())

    def numbers(self, column: str) -> Array | None:
        from pyarrow import types

        cells = self._cells(column)
        type_tests = (types.is_integer, types.is_float32, types.is_float64, types.is_boolean)
        if cells.null_count or not any(has_type(cells.type) for has_type in type_tests):
            return None
        # Read the raw buffer, because `to_numpy()` would import pandas.
        values = cells.cast("float64", safe=False)
        _validity, data = values.buffers()
        return np.frombuffer(data, count=values.offset + self.rows)[values.offset :]

    def place(self, row: int) -> str:
        return f"row {self.first_row + row}"

    def _cells(self, column: str) -> Any:
        first, *_ = self.batch.schema.get_all_field_indices(column)
        return self.batch.column(first)


def _open_parquet(source: str) -> Table:
    with _parquet_file(source) as file:
        names = file.schema_arrow.names
        # pandas stores the index of a shuffled or filtered table as an extra column.
        pandas_metadata = file.schema_arrow.pandas_metadata or {}
        index_columns = [name for name in names if name in pandas_metadata.get("index_columns", ())]

    return Table(
        source=source,
        header=[name for name in names if name not in index_columns],
        blocks=partial(_parquet_blocks, source),
        index_names=[name for name in index_columns if not _UNNAMED_INDEX.fullmatch(name)],
    )


def _parquet_blocks(source: str) -> Iterator[Block]:
    first_row = 1
    with _parquet_file(source) as file:
        for batch in file.iter_batches(_PARQUET_BLOCK_ROWS, use_threads=False):
            yield _ParquetBlock(batch, first_row)
            first_row += batch.num_rows


@contextmanager
def _parquet_file(source: str) -> Iterator[Any]:
    require_packages(f"reading {source}", "pyarrow", key="data")
    from pyarrow import parquet

    with (
        as_data_error(source, "cannot be read as a .parquet file"),
        parquet.ParquetFile(source) as file,
    ):
        yield file


def _as_texts(values: Sequence[object]) -> list[str]:
    return ["" if value is None else str(value).strip() for value in values]


def _suffix(source: str) -> str:
    return PurePath(source).suffix.lower()
