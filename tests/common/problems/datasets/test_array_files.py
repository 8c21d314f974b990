import bz2
import gzip
import lzma
import shutil
import tracemalloc
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest
from support.expected_errors import raises

from comlad.errors import ErrorCode
from comlad.problems.datasets._array_files import read_libsvm

TEXT = b"""# heights and weights
+1 1:0.5 3:-2   # a comment

-1 2:1e3\r
\t1 1:7
-1
"""


def written(directory: Path, content: bytes) -> str:
    path = directory / "data"
    path.write_bytes(content)
    return str(path)


def error_for(path: str, code: ErrorCode = "unreadable") -> str:
    """The error message for a file, without its path."""
    with raises(code, "data") as caught:
        read_libsvm(path)
    before, _, after = str(caught.value).partition(": ")
    assert before == path
    fact, _, _ = after.partition("\nA table must be")
    assert "\n" not in fact
    return after


def test_reads_samples_and_labels(tmp_path: Path) -> None:
    samples = read_libsvm(written(tmp_path, TEXT))

    assert samples.features.tolist() == [[0.5, 0, -2], [0, 1000, 0], [7, 0, 0], [0, 0, 0]]
    assert samples.labels.tolist() == [1, -1, 1, -1]
    assert samples.features.dtype == np.float64


@pytest.mark.parametrize("compress", [gzip.compress, bz2.compress, lzma.compress])
def test_reads_compressed_files(tmp_path: Path, compress: Callable[[bytes], bytes]) -> None:
    plain = read_libsvm(written(tmp_path, TEXT))

    zipped = read_libsvm(written(tmp_path, compress(TEXT)))

    assert plain.features.tobytes() == zipped.features.tobytes()
    assert plain.labels.tobytes() == zipped.labels.tobytes()


def test_accepts_a_last_line_without_newline(tmp_path: Path) -> None:
    samples = read_libsvm(written(tmp_path, b"1 1:1\n0 1:2"))

    assert samples.features.tolist() == [[1], [2]]


PAIR = "index:value"
LABEL = "label"


@pytest.mark.parametrize(
    ("line", "facts"),
    [
        (b"1:2 3:4", f"'1:2': {LABEL}"),
        (b"one 1:2", f"'one': {LABEL}"),
        (b"nan 1:2", f"'nan': {LABEL}"),
        (b"1_0 1:2", f"'1_0': {LABEL}"),
        (b"1,2 1:2", f"'1,2': {LABEL}"),
        (b"\xff\xfe1 1:2", rf"'\\xff\\xfe1': {LABEL}"),
        ("\uff11 1:2".encode(), rf"'\\xef\\xbc\\x91': {LABEL}"),
        (b"1 2", f"'2': {PAIR}"),
        (b"1 2:", f"'2:': {PAIR}"),
        (b"1 :2", f"':2': {PAIR}"),
        (b"1 1:2:3", f"'1:2:3': {PAIR}"),
        (b"1 1:x", f"'1:x': {PAIR}"),
        (b"1 1: 2", f"'1:': {PAIR}"),
        (b"1 1:inf", f"'1:inf': {PAIR}"),
        (b"1 1:1e999", f"'1:1e999': {PAIR}"),
        (b"1 1:nan", f"'1:nan': {PAIR}"),
        (b"1 1:1_000", f"'1:1_000': {PAIR}"),
        (b"1 1.0:2", f"'1.0:2': {PAIR}"),
        (b"1 -1:2", f"'-1:2': {PAIR}"),
        (b"1 +1:2", f"'+1:2': {PAIR}"),
        (b"1 qid:7 1:2", f"'qid:7': {PAIR}"),
        (b"1 1:\xc2\xbd", rf"'1:\\xc2\\xbd': {PAIR}"),
        (b"1 " + b"y" * 99, f"'{'y' * 39}…': {PAIR}"),
        (b"1 0:2", "'0:2': ascend from 1"),
        (b"1 3:1 2:1", "'2:1': ascend from 1"),
        (b"1 3:1 3:1", "'3:1': ascend from 1"),
        (b"1 1000000000:1", "'1000000000:1': below 10^9"),
        (b"1 " + b"9" * 5000 + b":1", f"'{'9' * 39}…': below 10^9"),
    ],
)
def test_error_names_the_malformed_line(tmp_path: Path, line: bytes, facts: str) -> None:
    path = written(tmp_path, b"# about\n+1 1:1\n-1 2:1\n" + line + b"\n-1 1:1\n")

    message = error_for(path)

    assert all(fact in message for fact in ("line 4", *facts.rsplit(": ", 1)))


@pytest.mark.parametrize("content", [b"", b"\n \n", b"# only this", gzip.compress(b"", mtime=0)])
def test_rejects_a_file_without_samples(tmp_path: Path, content: bytes) -> None:
    assert "no samples" in error_for(written(tmp_path, content), "missing")


def test_rejects_samples_without_features(tmp_path: Path) -> None:
    path = written(tmp_path, b"1\n-1\n")

    assert "no samples with features" in error_for(path, "missing")


def test_rejects_a_too_large_matrix_before_allocating_it(tmp_path: Path) -> None:
    path = written(tmp_path, b"1 1:1\n-1 999999999:1\n")
    tracemalloc.start()

    message = error_for(path, "invalid-value")

    _, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert "14.9 GiB" in message
    assert peak < 2**20


ZIPPED = gzip.compress(TEXT * 20)


@pytest.mark.parametrize(
    "content",
    [
        ZIPPED[:5],
        ZIPPED[:-9],
        ZIPPED[:20] + b"\0\0\0\0" + ZIPPED[24:],
        ZIPPED[:-8] + b"\0\0\0\0" + ZIPPED[-4:],
        ZIPPED + b"and more",
        b"\x1f\x8b\x07 is another method",
        bz2.compress(TEXT * 20)[:-9],
        lzma.compress(TEXT * 20)[:-9],
    ],
    ids=["header", "cut off", "corrupted", "checksum", "more", "another method", "bzip2", "xz"],
)
def test_rejects_a_corrupted_archive(tmp_path: Path, content: bytes) -> None:
    assert "LIBSVM" in error_for(written(tmp_path, content))


@pytest.mark.parametrize("kind", ["zip", "tar", "bztar"])
def test_refuses_an_archive_of_several_files(tmp_path: Path, kind: str) -> None:
    written(tmp_path, TEXT)

    archive = shutil.make_archive(str(tmp_path / "all"), kind, tmp_path, "data")

    assert "def load():" in error_for(archive)


def test_missing_file_is_an_error(tmp_path: Path) -> None:
    message = error_for(str(tmp_path / "none"))

    assert "No such file" in message


@pytest.mark.parametrize("name", ["", "a\0b"])
def test_rejects_a_directory_and_an_invalid_path(tmp_path: Path, name: str) -> None:
    assert "LIBSVM" in error_for(f"{tmp_path}/{name}")
