"""Readers for tables with named columns: .csv, .tsv and .parquet files."""

import csv
import math
from array import array
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import PurePath
from typing import NamedTuple

import numpy as np

from comlad.config import invalid, require
from comlad.datasets._samples import MISSING_VALUES, TRUTH_VALUES, Array, Samples, is_number, listed

_DELIMITERS = {".csv": (",", "commas"), ".tsv": ("\t", "tabs")}
# pandas gives a column without a name the second one, and writes it so.
_ROW_NAMES = ("", "Unnamed: 0")
_WITHOUT_ROW_NAMES = "to_csv of pandas: index=False; write.csv of R: row.names = FALSE"


class _Table(NamedTuple):
    """A table as text: its rows with their numbers, which count a `unit`, "line" or "row"."""

    header: list[str]
    rows: Iterator[tuple[int, Sequence[str]]]
    unit: str


def is_table_file(data: str) -> bool:
    """Check whether a source is a file with named columns, by its name."""
    return PurePath(data).suffix.lower() in (*_DELIMITERS, ".parquet")


def read_table(
    data: str, label: str, owner: str | None, columns: Sequence[str] | None = None
) -> Samples:
    """Read a table with a sample in each row.

    Args:
        data: The path.
        label: The column of the labels, numbers or names.
        owner: The column that says whose sample it is. All other columns are features.
        columns: For a prediction, the features to read. Other columns are then ignored, and the
            labels unless every sample has one.

    Raises:
        ConfigError: The file cannot be read, has no such column, or a value is missing.
    """
    suffix = PurePath(data).suffix.lower()
    with _parquet(data) if suffix == ".parquet" else _delimited(data, suffix) as table:
        header = table.header
        texts = {"label": label} if columns is None or label in header else {}
        if owner is not None:
            texts["owner"] = owner
        names = _feature_names(data, header, texts) if columns is None else tuple(columns)
        _check_columns(data, header, names)
        features, values = _read_rows(data, table, names, texts, is_strict=columns is None)
    if not MISSING_VALUES.isdisjoint(values.get("label", [""])):
        return Samples.unlabelled(data, features, names)
    owners = _numbers(values["owner"]) if "owner" in values else None
    return Samples.checked(data, features, _numbers(values["label"]), owners=owners, columns=names)


def read_private_table(data: str, label: str) -> Samples:
    """Read a table in which a feature that is missing or no number makes its sample empty.

    The server names the label's column. If a text were an error in the others, it could name
    another one, and learn whether any sample has a label such as "4b" among numbers.

    Raises:
        ConfigError: The file is no such table, or most values of a feature are no numbers.
    """
    suffix = PurePath(data).suffix.lower()
    with _parquet(data) if suffix == ".parquet" else _delimited(data, suffix) as table:
        names = _feature_names(data, table.header, {"label": label})
        _check_columns(data, table.header, names)
        column, values, labels = table.header.index(label), array("d"), []
        for number, row in table.rows:
            is_whole = len(row) == len(table.header) and not any("\n" in x.strip() for x in row)
            right = f"{table.unit} {number} must have {len(table.header)} values, each of one line"
            require(is_whole, "data", data, right)
            values.extend(map(_number_or_nan, row))
            labels.append(row[column].strip())
    require(len(labels) > 0, "data", data, "must have at least one sample after the header")
    features = np.delete(np.frombuffer(values).reshape(len(labels), -1), column, axis=1)
    is_wrong = ~np.isfinite(features)
    # The type of a column is public; a run on empty samples would spend the budget for nothing.
    if texts := [names[i] for i in np.flatnonzero(is_wrong.mean(axis=0) > 0.5)]:
        right = "must be numbers (pandas: get_dummies makes numbers of categories)"
        raise invalid("data", data, f"most values of {listed(texts)} are texts or missing: {right}")
    features[is_wrong] = 0
    is_empty = is_wrong.any(axis=1) | np.isin(labels, list(MISSING_VALUES))
    return Samples(features, np.array(labels), columns=names, is_empty=is_empty)


@contextmanager
def _delimited(data: str, suffix: str) -> Iterator[_Table]:
    try:
        with open(data, encoding="utf-8-sig", newline="") as file:
            # Unless strict, a quote that is not closed makes one value of all further lines.
            reader = csv.reader(file, delimiter=_DELIMITERS[suffix][0], strict=True)
            header = [name.strip() for name in next(reader, [])]
            yield _Table(header, ((reader.line_num, row) for row in reader if row), "line")
    except csv.Error as error:
        requirement = f"must be a {suffix} file with quotes only around whole values"
        raise invalid("data", data, f"{requirement} (line {reader.line_num}: {error})") from error
    except (OSError, UnicodeDecodeError) as error:
        raise invalid("data", data, f"must be a {suffix} file in UTF-8 ({error})") from error


@contextmanager
def _parquet(data: str) -> Iterator[_Table]:
    """Open a .parquet file. Its values become text, to be checked as those of other files."""
    try:
        from pyarrow import ArrowException, parquet
    except ImportError as error:
        requirement = "needs pyarrow, which is not installed: pip install 'comlad[parquet]'"
        raise invalid("data", data, requirement) from error
    try:
        with parquet.ParquetFile(data) as file:
            # pandas stores the index of a shuffled or filtered table as one more column.
            index = (file.schema_arrow.pandas_metadata or {}).get("index_columns", ())
            header = [name for name in file.schema_arrow.names if name not in index]
            rows = (
                ["" if row[name] is None else str(row[name]) for name in header]
                for batch in file.iter_batches(4096)
                for row in batch.to_pylist()
            )
            yield _Table(header, enumerate(rows, 1), "row")
    except (OSError, ArrowException) as error:
        raise invalid("data", data, f"must be a .parquet file ({error})") from error


def _feature_names(data: str, header: list[str], texts: dict[str, str]) -> tuple[str, ...]:
    """All columns but those of label and owner, which `texts` has by their key."""
    if len(header) < 2 and (delimiter := _DELIMITERS.get(PurePath(data).suffix.lower())):
        requirement = f"must begin with the names of its columns, separated by {delimiter[1]}"
        raise invalid("data", data, requirement)
    for number, name in enumerate(header, 1):
        if name in _ROW_NAMES:  # as a feature, a row number could tell the label
            requirement = f"column {number} has no name: must have one, or be removed"
            raise invalid("data", data, f"{requirement} ({_WITHOUT_ROW_NAMES})")
    for key, name in texts.items():
        requirement = f"must be exactly one column of {data}: {listed(header)}"
        require(header.count(name) == 1, key, name, requirement)
    return tuple(name for name in header if name not in texts.values())


def _check_columns(data: str, header: list[str], names: Sequence[str]) -> None:
    counts = Counter(header)
    if lacking := [name for name in names if not counts[name]]:
        requirement = f"lacks {listed(lacking)}: must have the columns {listed(names)}"
        raise invalid("data", data, requirement)
    for name in names:
        requirement = f"has {counts[name]} columns {name!r}: must have different names"
        require(counts[name] == 1, "data", data, requirement)


def _read_rows(
    data: str, table: _Table, names: Sequence[str], texts: dict[str, str], *, is_strict: bool
) -> tuple[Array, dict[str, list[str]]]:
    """The features with these names, and the columns of `texts`, complete ones if `is_strict`."""
    header, unit = table.header, table.unit
    position = {name: column for column, name in enumerate(header)}
    columns = [position[name] for name in names]
    numbers, features = array("q"), array("d")
    values: dict[str, list[str]] = {key: [] for key in texts}
    for number, row in table.rows:
        place = f"{unit} {number}"
        if len(row) != len(header):
            requirement = f"{place} has {len(row)} columns: must be {len(header)}"
            if not numbers and len(row) == len(header) + 1:
                requirement += " (write.table of R: row.names = FALSE)"
            raise invalid("data", data, requirement)
        try:
            # float would read the range 70_80 as 7080.
            features.extend([float(row[column].replace("_", "?")) for column in columns])
        except ValueError:
            features.extend([_feature(data, place, header[i], row[i]) for i in columns])
        numbers.append(number)
        for key, name in texts.items():
            values[key].append(text := row[position[name]].strip())
            if "\n" in text:  # the lines between two stray quotes would be lost
                requirement = f"{place} ends a value of several lines in column {name!r}"
                raise invalid("data", data, f"{requirement}: a quote before it must be closed")
            if is_strict and text in MISSING_VALUES:  # would be a class of its own
                found = f"{text!r}, a missing value," if text else "nothing"
                requirement = f"{place} has {found} in column {name!r}: must have a number or name"
                raise invalid("data", data, requirement)
    require(len(numbers) > 0, "data", data, "must have at least one sample after the header")
    matrix = np.frombuffer(features).reshape(len(numbers), len(names))
    if not (finite := np.isfinite(matrix)).all():
        i, column = np.argwhere(~finite)[0].tolist()
        requirement = f"{unit} {numbers[i]} has {matrix[i, column]} in column {names[column]!r}"
        raise invalid("data", data, f"{requirement}: must be a finite number")
    return matrix, values


def _feature(data: str, place: str, column: str, text: str) -> float:
    """A number or a truth value; raises ConfigError for any other text."""
    if is_number(text):
        return float(text)
    if (value := TRUTH_VALUES.get(text.strip().lower())) is not None:
        return value
    is_missing = text.strip() in MISSING_VALUES
    remedy = "dropna or fillna" if is_missing else "get_dummies makes numbers of categories"
    requirement = f"must be a number, as in all columns but label and owner (pandas: {remedy})"
    raise invalid("data", data, f"{place} has {text!r} in column {column!r}: {requirement}")


def _number_or_nan(text: str) -> float:
    return float(text) if is_number(text) else TRUTH_VALUES.get(text.strip().lower(), math.nan)


def _numbers(texts: list[str]) -> Array:
    """The texts as numbers, so that 10 sorts after 9, unless different ones could become equal."""
    if all(is_number(text) and abs(float(text)) < 2**53 for text in texts):
        return np.array([float(text) for text in texts])
    return np.array(texts, dtype=np.str_)
