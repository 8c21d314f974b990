"""Readers for .csv files with a header, and for .npz archives of numpy."""

import csv
from array import array
from typing import Any
from zipfile import is_zipfile

import numpy as np

from comlad.config import invalid, require
from comlad.datasets._samples import Samples
from comlad.errors import ConfigError

_REQUIRED = ("features", "labels")
_OPTIONAL = ("owners", "test_features", "test_labels")
_SHOWN = 10  # columns in an error message


def read_npz(data: str) -> Samples:
    """Read the arrays `features` and `labels` and, if present, `owners` and a test set.

    Raises:
        ConfigError: The file cannot be read or lacks an array; names the key `data`.
    """
    # Of other files numpy says only that it would have to load a pickle.
    require(is_zipfile(data), "data", data, "must be an .npz file of numpy")
    try:
        with open(data, "rb") as opened, np.load(opened, allow_pickle=False) as file:
            names = list(file.files)
            arrays = {name: file[name] for name in (*_REQUIRED, *_OPTIONAL) if name in names}
    except Exception as error:  # zipfile, zlib and numpy raise many types
        raise invalid("data", data, f"must be an .npz file of numpy ({error})") from error
    if missing := [name for name in _REQUIRED if name not in arrays]:
        requirement = (
            f"has {', '.join(names) or 'no array'}: must also have {' and '.join(missing)}"
        )
        raise invalid("data", data, requirement)
    test = arrays.get("test_features"), arrays.get("test_labels")
    requirement = "must have test_features and test_labels, or neither"
    require((test[0] is None) == (test[1] is None), "data", data, requirement)
    return Samples.checked(
        data,
        arrays["features"],
        arrays["labels"],
        owners=arrays.get("owners"),
        test=None if test[0] is None else test,
    )


def read_csv(data: str, label: str, owner: str | None) -> Samples:
    """Read a .csv file: a header, then a sample in each line.

    Args:
        data: The path.
        label: The column of the labels, numbers or names.
        owner: The column that says whose sample it is. All other columns are features.

    Raises:
        ConfigError: The file cannot be read, has no such column, or a feature is not a number.
    """
    try:
        with open(data, encoding="utf-8-sig", newline="") as file:
            return _read_rows(data, csv.reader(file), label, owner)
    except (OSError, UnicodeDecodeError, csv.Error) as error:
        raise invalid("data", data, f"must be a .csv file in UTF-8 ({error})") from error


def _read_rows(data: str, rows: Any, label: str, owner: str | None) -> Samples:
    header = [name.strip() for name in next(rows, [])]
    require(
        len(header) > 1,
        "data",
        data,
        "must begin with the names of its columns, separated by commas",
    )
    if "" in header:  # as a feature, a row number could tell the label
        requirement = f"column {header.index('') + 1} has no name: must have one, or be removed"
        raise invalid("data", data, f"{requirement} (to_csv of pandas: index=False)")
    label_column = _column(data, header, "label", label)
    owner_column = None if owner is None else _column(data, header, "owner", owner)
    columns = [
        column for column in range(len(header)) if column not in (label_column, owner_column)
    ]
    lines, features = array("q"), array("d")
    labels, owners = list[str](), list[str]()
    texts = [(label_column, labels)]
    if owner_column is not None:
        texts.append((owner_column, owners))
    for row in rows:
        if not row:
            continue
        if len(row) != len(header):
            requirement = f"line {rows.line_num} has {len(row)} columns: must be {len(header)}"
            raise invalid("data", data, requirement)
        try:
            features.extend([float(row[column]) for column in columns])
        except ValueError:
            raise _not_a_number(data, rows.line_num, header, row, columns) from None
        lines.append(rows.line_num)
        for column, values in texts:
            values.append(row[column].strip())
            if not values[-1]:  # would be a class of its own
                requirement = f"line {rows.line_num} has nothing in column {header[column]!r}"
                raise invalid("data", data, f"{requirement}: must have a number or name")
    require(len(labels) > 0, "data", data, "must have at least one sample after the header")
    names = tuple(header[column] for column in columns)
    table = np.frombuffer(features).reshape(len(labels), len(names))
    if not (finite := np.isfinite(table)).all():
        row, column = np.argwhere(~finite)[0].tolist()
        requirement = f"line {lines[row]} has {table[row, column]} in column {names[column]!r}"
        raise invalid("data", data, f"{requirement}: must be a finite number")
    return Samples.checked(
        data,
        table,
        _numbers(labels),
        owners=_numbers(owners) if owners else None,
        columns=names,
    )


def _column(data: str, header: list[str], key: str, name: str) -> int:
    if header.count(name) != 1:  # a second column of labels would be a feature
        names = ", ".join([*header[:_SHOWN], *["…"] * (len(header) > _SHOWN)])
        raise invalid(key, name, f"must be exactly one column of {data}: {names}")
    return header.index(name)


def _not_a_number(
    data: str, line: int, header: list[str], row: list[str], columns: list[int]
) -> ConfigError:
    """The error for the first feature of a row that is not a number."""
    column = next(index for index in columns if not _is_number(row[index]))
    requirement = (
        f"line {line} has {row[column]!r} in column {header[column]!r}: must be a number, as in "
        "all columns but label and owner"
    )
    return invalid("data", data, requirement)


def _is_number(text: str) -> bool:
    try:
        float(text)
    except ValueError:
        return False
    return "_" not in text  # Python ignores it between digits


def _numbers(texts: list[str]) -> np.ndarray[Any, Any]:
    """The texts as numbers, so that 10 sorts after 9, unless different ones could become equal."""
    if all(_is_number(text) and abs(float(text)) < 2**53 for text in texts):
        return np.array([float(text) for text in texts])
    return np.array(texts, dtype=np.str_)
