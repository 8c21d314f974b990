"""Read files in the LIBSVM (svmlight) format.

Each line is a sample, `label index:value index:value …`, with indices ascending from 1; zeros
are omitted. A # starts a comment, and blank lines are ignored. scikit-learn's reader is not used
because it does not report which line is malformed.
"""

import gzip
import zlib
from array import array
from collections.abc import Iterable
from dataclasses import replace
from math import isfinite

import numpy as np

from comlad.datasets._samples import Array, Samples, check_data, data_error
from comlad.errors import ConfigError

# The maximum size of the dense feature matrix; rcv1, with 47,236 features, would need 7.1 GiB.
_MAX_GIB = 4
_MAX_SHOWN = 40  # characters of a malformed token in an error message


def read_libsvm(source: str) -> Samples:
    """Read a plain or gzipped file; the largest index determines the number of features."""
    try:
        with open(source, "rb") as file:
            is_gzipped = file.peek(2).startswith(b"\x1f\x8b")
            features, labels = _parse(source, gzip.GzipFile(fileobj=file) if is_gzipped else file)
    except (OSError, EOFError, zlib.error, ValueError) as error:  # ValueError: NUL in the path
        problem = f"cannot be read as a plain or gzipped LIBSVM file ({error})"
        raise data_error(source, problem, "unreadable") from error
    return replace(Samples.checked(source, features, labels), omits_zeros=True)


def _parse(source: str, lines: Iterable[bytes]) -> tuple[Array, Array]:
    labels, counts, columns, values = array("d"), array("q"), array("q"), array("d")

    def malformed(token: bytes, expected: str) -> ConfigError:
        text = token.decode("ascii", "backslashreplace")
        text = text if len(text) <= _MAX_SHOWN else text[: _MAX_SHOWN - 1] + "…"
        problem = f"line {number} has {text!r} where the LIBSVM format requires {expected}"
        if number == 1 and b":" not in line:
            problem += "; if this is a table, its name must end in .csv, .tsv or .parquet"
        return data_error(source, problem, "unreadable")

    for number, line in enumerate(lines, start=1):  # noqa: B007 (`malformed` reads it)
        if not (tokens := line.partition(b"#")[0].split()):
            continue
        if (label := _finite_number(tokens[0])) is None:
            raise malformed(tokens[0], "a numeric label")
        previous = 0
        for token in tokens[1:]:
            index, _, text = token.partition(b":")
            if not index.isdigit() or (value := _finite_number(text)) is None:
                raise malformed(token, "index:value, with an integer index and a finite value")
            if len(index) > 9 or int(index) <= previous:
                raise malformed(token, f"an index above {previous} and below 10^9")
            previous = int(index)
            columns.append(previous - 1)
            values.append(value)
        labels.append(label)
        counts.append(len(tokens) - 1)
    check_data(len(labels) > 0, source, "the file contains no samples", "missing")
    check_data(len(columns) > 0, source, "the samples have no features", "missing")
    height, width = len(labels), int(np.max(columns)) + 1
    size = height * width * 8 / 2**30
    problem = f"{height} samples of {width} features need {size:.1f} GiB"
    check_data(size <= _MAX_GIB, source, f"{problem}; the limit is {_MAX_GIB} GiB")
    features = np.zeros((height, width))
    features[np.repeat(np.arange(height), counts), np.asarray(columns)] = np.asarray(values)
    return features, np.array(labels)


def _finite_number(token: bytes) -> float | None:
    try:
        number = float(token)
    except ValueError:
        return None
    return number if isfinite(number) and b"_" not in token else None
