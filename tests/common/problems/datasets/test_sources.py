"""Every source that `data` can name."""

import gzip
import struct
import sys
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from support.expected_errors import raises
from support.systems import native

from comlad.errors import ErrorCode
from comlad.plugins.files import load_references
from comlad.problems.datasets import _sources, read_samples

IMAGES = np.arange(24, dtype=np.uint8).reshape(4, 2, 3)
LABELS = np.array([3, 0, 1, 3], np.uint8)


def idx(array: np.ndarray[Any, Any]) -> bytes:
    code = {"uint8": 8, "float32": 13}[array.dtype.name]
    header = struct.pack(f">HBB{array.ndim}I", 0, code, array.ndim, *array.shape)
    return header + array.astype(array.dtype.newbyteorder(">")).tobytes()


def write_set(directory: Path, prefix: str = "", test: str | None = "t10k") -> None:
    for part, count in (("train", 4), (test, 2)):
        if part is not None:
            for name, array in (("images-idx3", IMAGES), ("labels-idx1", LABELS)):
                path = directory / f"{prefix}{part}-{name}-ubyte.gz"
                path.write_bytes(gzip.compress(idx(array[:count])))


def error_for(source: object, code: ErrorCode) -> str:
    with raises(code, "data") as caught:
        read_samples(str(source))
    return str(caught.value)


class TestIdxDirectory:
    def test_has_images_as_bytes_and_a_test_set(self, tmp_path: Path) -> None:
        write_set(tmp_path)

        samples = read_samples(str(tmp_path))

        assert samples.features.dtype == np.uint8
        assert samples.features.tolist() == IMAGES.tolist()
        assert samples.labels.tolist() == LABELS.tolist()
        assert samples.test is not None
        assert [array.tolist() for array in samples.test] == [IMAGES[:2].tolist(), [3, 0]]

    def test_may_lack_a_test_set(self, tmp_path: Path) -> None:
        write_set(tmp_path, test=None)

        assert read_samples(str(tmp_path)).test is None

    def test_may_have_uncompressed_files_with_a_dot(self, tmp_path: Path) -> None:
        (tmp_path / "train-images.idx3-ubyte").write_bytes(idx(IMAGES.astype(np.float32)))
        (tmp_path / "train-labels.idx1-ubyte").write_bytes(idx(LABELS))

        assert read_samples(str(tmp_path)).features.tolist() == IMAGES.tolist()

    def test_of_several_sets_needs_the_name_of_one(self, tmp_path: Path) -> None:
        write_set(tmp_path, "emnist-digits-", test="test")
        write_set(tmp_path, "emnist-letters-", test="test")

        choices = "emnist-digits, emnist-letters; write DIRECTORY/DATASET"
        assert choices in error_for(tmp_path, "invalid-value")
        assert read_samples(f"{tmp_path}/emnist-letters").test is not None

    def test_without_labels_is_an_error(self, tmp_path: Path) -> None:
        (tmp_path / "train-images-idx3-ubyte").write_bytes(idx(IMAGES))

        assert "train-labels-idx1-ubyte" in error_for(tmp_path, "unreadable")

    @pytest.mark.parametrize(
        "content",
        [
            b"",
            b"\0\0\x07\x01",
            b"\0\0\x08\x03\0",
            idx(IMAGES)[:-1],
            b"\0\0\x08\x03" + b"\xff" * 12,
            gzip.compress(idx(IMAGES))[:-9],
        ],
        # The default ids would hold gzip's time stamp, and so differ between pytest's workers.
        ids=["empty", "another type", "short header", "cut off", "huge header", "archive cut off"],
    )
    def test_names_a_malformed_file(self, tmp_path: Path, content: bytes) -> None:
        write_set(tmp_path)
        (tmp_path / "train-images-idx3-ubyte").write_bytes(content)

        assert "train-images-idx3-ubyte" in error_for(tmp_path, "unreadable")


class TestFashionMnist:
    def test_has_60000_images(self) -> None:
        if not _sources._FASHION_MNIST.is_dir():
            pytest.skip("needs Debian's package dataset-fashion-mnist")

        samples = read_samples("fashion-mnist")

        assert samples.features.shape == (60_000, 28, 28)
        assert samples.test is not None
        assert np.bincount(samples.test[1]).tolist() == [1000] * 10

    def test_error_says_how_to_get_it(
        self, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
    ) -> None:
        monkeypatch.setattr(_sources, "_FASHION_MNIST", tmp_path / "none")

        assert "dataset-fashion-mnist" in error_for("fashion-mnist", "not-installed")


class TestNpz:
    def write(self, directory: Path, **arrays: Any) -> Path:
        np.savez(directory / "my.npz", **arrays)
        return directory / "my.npz"

    def test_has_owners_and_a_test_set(self, tmp_path: Path) -> None:
        owners = np.array(["b", "a", "b", "b"])
        arrays = {"test_features": IMAGES[:1], "test_labels": LABELS[:1], "owners": owners}

        samples = read_samples(
            str(self.write(tmp_path, features=IMAGES, labels=LABELS, extra=0, **arrays))
        )

        assert samples.features.dtype == np.uint8
        assert samples.test is not None
        assert samples.owners is not None
        assert samples.owners.tolist() == ["b", "a", "b", "b"]

    @pytest.mark.parametrize(
        ("changes", "code", "fact"),
        [
            ({"labels": None}, "missing", "labels"),
            ({"labels": LABELS[1:]}, "mismatch", "(4, 2, 3) and (3,)"),
            ({"features": np.array([[0.0], [1], [np.nan], [3]])}, "not-finite", "features[2, 0]"),
            ({"features": np.zeros((0, 2)), "labels": np.zeros(0)}, "missing", "features"),
            ({"test_features": IMAGES[:0], "test_labels": LABELS[:0]}, "missing", "test_features"),
            ({"owners": LABELS[1:]}, "mismatch", "owners"),
            ({"test_labels": LABELS}, "missing", "test_features"),
            ({"test_features": np.ones((4, 6)), "test_labels": LABELS}, "mismatch", "float64 (6,)"),
            ({"labels": np.array([None] * 4)}, "unreadable", ".to_numpy(str)"),
        ],
    )
    def test_error_names_the_array(
        self, tmp_path: Path, changes: dict[str, Any], code: ErrorCode, fact: str
    ) -> None:
        arrays = {"features": IMAGES, "labels": LABELS} | changes
        path = self.write(tmp_path, **{key: x for key, x in arrays.items() if x is not None})

        assert fact in error_for(path, code)


class TestCsv:
    TEXT = "age,ward,result,weight\n50,north,ill,70.5\n\n40,south,well,60\n30,north,well,1e2\n"

    def write(self, directory: Path, text: str = TEXT) -> str:
        (directory / "my.csv").write_text(text, "utf-8")
        return str(directory / "my.csv")

    def test_has_a_column_of_labels_and_one_of_owners(self, tmp_path: Path) -> None:
        samples = read_samples(self.write(tmp_path), label="result", owner="ward")

        assert samples.features.tolist() == [[50, 70.5], [40, 60], [30, 100]]
        assert samples.labels.tolist() == ["ill", "well", "well"]
        assert samples.owners is not None
        assert samples.owners.tolist() == ["north", "south", "north"]

    @pytest.mark.parametrize(
        "names", [("1_12", "11_2"), ("12345678901234567", "12345678901234568")]
    )
    def test_different_owners_stay_different(self, tmp_path: Path, names: tuple[str, str]) -> None:
        text = "age,label,user\n" + "".join(f"50,1,{name}\n" for name in names)

        samples = read_samples(self.write(tmp_path, text), owner="user")

        assert samples.owners is not None
        assert samples.owners.tolist() == list(names)

    @pytest.mark.parametrize(
        ("text", "code", "facts"),
        [
            ("", "unreadable", ["commas"]),
            ("age,label\n", "missing", ["no rows"]),
            ("age,label\n1,2\n1\n", "unreadable", ["line 3"]),
            ("age,label\n1,2\n?,2\n", "wrong-type", ["line 3", "'age'", "dropna"]),
            ("age,label\n1,2\n\nnan,2\n", "wrong-type", ["line 4", "'age'"]),
            ("age,label\n1,2\n1,\n", "missing", ["line 3", "'label'"]),
            ('age,label\n1,"a\n2,b"\n', "unreadable", ["line 3", "'label'"]),
            (",age,label\n0,50,2\n", "invalid-value", ["row index", "index=False"]),
        ],
    )
    def test_error_names_line_and_column(
        self, tmp_path: Path, text: str, code: ErrorCode, facts: list[str]
    ) -> None:
        message = error_for(self.write(tmp_path, text), code)

        assert all(fact in message for fact in facts)


def test_a_single_idx_file_is_an_error(tmp_path: Path) -> None:
    write_set(tmp_path)

    assert "LIBSVM" in error_for(tmp_path / "train-images-idx3-ubyte.gz", "unreadable")


@pytest.mark.parametrize("name", ["my.npz", "my.csv", "nothing/my.txt"])
def test_missing_file_is_an_error(tmp_path: Path, name: str) -> None:
    assert native(name) in error_for(tmp_path / name, "unreadable")


def test_another_file_is_no_npz_file(tmp_path: Path) -> None:
    (tmp_path / "my.npz").write_text("age,label")

    assert "pickle" not in error_for(tmp_path / "my.npz", "unreadable")


class TestFunction:
    def load(self, directory: Path, result: str) -> str:
        text = (
            f"import numpy as np\nx, y = np.eye(3), [0, 1, 1]\ndef data():\n    return {result}\n"
        )
        (directory / "mine.py").write_text(text)
        loaded = load_references({"data": "./mine.py:data"}, directory)
        return str(loaded["data"])

    def test_returns_samples_and_perhaps_a_test_set(self, tmp_path: Path) -> None:
        samples = read_samples(self.load(tmp_path, "x, y"))
        tested = read_samples(self.load(tmp_path, "x, y, x[:2], y[:2]"))

        assert samples.labels.tolist() == [0, 1, 1]
        assert samples.test is None
        assert tested.test is not None
        assert tested.test[1].tolist() == [0, 1]

    @pytest.mark.parametrize(
        ("result", "code", "fact"),
        [
            ("x", "wrong-type", "(features, labels)"),
            ("x, y, x", "wrong-type", "(features, labels)"),
            ("x, y[1:]", "mismatch", "(3, 3) and (2,)"),
            ("[[1], [2, 3]], y[:2]", "wrong-type", "setting an array"),
            ("x, z", "failed", "NameError: name 'z' is not defined"),
        ],
    )
    def test_error_says_what_it_must_return(
        self, tmp_path: Path, result: str, code: ErrorCode, fact: str
    ) -> None:
        assert fact in error_for(self.load(tmp_path, result), code)


@pytest.mark.parametrize(
    ("count", "names"), [(2, "0, 1"), (11, "0, 1, 2, 3, 4, 5, 6, 7, 8, 9 and 1 more")]
)
def test_error_for_an_unknown_column_names_some(tmp_path: Path, count: int, names: str) -> None:
    path = tmp_path / "my.csv"
    line = ",".join(map(str, range(count)))
    path.write_text(f"{line}\n{line}")

    with raises("unknown-name", "label") as caught:
        read_samples(str(path), label="kind")

    assert f"the first line has {names}; name the columns" in str(caught.value)


def test_unknown_name_suggests_a_similar_one() -> None:
    assert "'digits'?" in error_for("digit", "unreadable")


@pytest.mark.parametrize("data", ["breast-cancer", "digits"])
def test_error_names_the_package_to_install(monkeypatch: pytest.MonkeyPatch, data: str) -> None:
    monkeypatch.setitem(sys.modules, "sklearn", None)

    assert "pip install scikit-learn" in error_for(data, "not-installed")


def test_digits_equal_those_of_scikit_learn_even_if_its_file_has_moved(tmp_path: Path) -> None:
    features, labels, _ = _sources._load_sklearn_dataset("digits", tmp_path)

    samples = read_samples("digits")

    assert np.array_equal(samples.features.reshape(-1, 64) * 16, features)
    assert np.array_equal(samples.labels, labels)
    assert samples.labels.dtype == labels.dtype
