"""Every source that `data` can name."""

import gzip
import struct
import sys
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from comlad.config import load_parts
from comlad.datasets import _sources, read_samples
from comlad.errors import ConfigError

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


def error_for(data: object, **columns: Any) -> str:
    """The error message for a source, without the key and its value."""
    with pytest.raises(ConfigError) as caught:
        read_samples(str(data), **columns)
    assert str(caught.value).startswith("data = ")
    return str(caught.value).replace(f"data = {str(data)!r}: ", "")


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

        assert error_for(tmp_path) == (
            f"the directory has several sets: must be one of '{tmp_path}/emnist-digits', "
            f"'{tmp_path}/emnist-letters'"
        )
        assert read_samples(f"{tmp_path}/emnist-letters").test is not None

    def test_without_labels_is_an_error(self, tmp_path: Path) -> None:
        (tmp_path / "train-images-idx3-ubyte").write_bytes(idx(IMAGES))

        requirement = "must have the file train-labels-idx1-ubyte, plain or with .gz"
        assert error_for(tmp_path) == requirement

    @pytest.mark.parametrize(
        ("content", "message"),
        [
            (b"", "must be an IDX file"),
            (b"\0\0\x07\x01", "must be an IDX file"),
            (b"\0\0\x08\x03\0", "has 5 bytes, not as many as its header says"),
            (idx(IMAGES)[:-1], "has 39 bytes, not as many as its header says"),
            (b"\0\0\x08\x03" + b"\xff" * 12, "has 16 bytes, not as many as its header says"),
            (gzip.compress(idx(IMAGES))[:-9], "cannot be read (Compressed file ended before"),
        ],
        # The default ids would hold gzip's time stamp, and so differ between pytest's workers.
        ids=["empty", "another type", "short header", "cut off", "huge header", "archive cut off"],
    )
    def test_names_a_malformed_file(self, tmp_path: Path, content: bytes, message: str) -> None:
        write_set(tmp_path)
        (tmp_path / "train-images-idx3-ubyte").write_bytes(content)

        assert error_for(tmp_path).startswith(f"train-images-idx3-ubyte {message}")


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

        assert error_for("fashion-mnist") == (
            f"{tmp_path}/none does not exist: install Debian's package dataset-fashion-mnist, or "
            "give a directory with the four files of Fashion-MNIST as data"
        )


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
        ("changes", "message"),
        [
            ({"labels": None}, "has features: must also have labels"),
            ({"labels": LABELS[1:]}, "features (4, 2, 3) and labels (3,): must be (m, …) and (m,)"),
            (
                {"features": np.array([[0.0], [1], [np.nan], [3]])},
                "features[2, 0] is nan: features must be finite numbers",
            ),
            (
                {"features": np.zeros((0, 2)), "labels": np.zeros(0)},
                "features must have at least one sample",
            ),
            (
                {"test_features": IMAGES[:0], "test_labels": LABELS[:0]},
                "test_features must have at least one sample",
            ),
            ({"owners": LABELS[1:]}, "owners has shape (3,): must be (4,), as of labels"),
            ({"test_labels": LABELS}, "must have test_features and test_labels, or neither"),
            (
                {"test_features": np.ones((4, 6)), "test_labels": LABELS},
                "test samples are float64 (6,): must be uint8 (2, 3), as in training",
            ),
            (
                {"labels": np.array([None] * 4)},
                "must be an .npz file of numpy (labels has Python obj",
            ),
        ],
    )
    def test_error_names_the_array(
        self, tmp_path: Path, changes: dict[str, Any], message: str
    ) -> None:
        arrays = {"features": IMAGES, "labels": LABELS} | changes
        path = self.write(tmp_path, **{key: x for key, x in arrays.items() if x is not None})

        assert error_for(path).startswith(message)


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
        ("text", "message"),
        [
            ("", "must begin with the names of its columns, separated by commas"),
            ("age,label\n", "must have at least one sample after the header"),
            ("age,label\n1,2\n1\n", "line 3 has 1 columns: must be 2"),
            (
                "age,label\n1,2\n?,2\n",
                "line 3 has '?' in column 'age': must be a number, as in all columns but label and "
                "owner (pandas: dropna or fillna)",
            ),
            (
                "age,label\n1,2\n\nnan,2\n",
                "line 4 has nan in column 'age': must be a finite number",
            ),
            (
                "age,label\n1,2\n1,\n",
                "line 3 has nothing in column 'label': must have a number or name",
            ),
            (
                ",age,label\n0,50,2\n",
                "column 1 has no name: must have one, or be removed (to_csv of pandas: "
                "index=False; write.csv of R: row.names = FALSE)",
            ),
        ],
    )
    def test_error_names_line_and_column(self, tmp_path: Path, text: str, message: str) -> None:
        assert error_for(self.write(tmp_path, text)) == message


def test_a_single_idx_file_is_an_error(tmp_path: Path) -> None:
    write_set(tmp_path)

    message = error_for(tmp_path / "train-images-idx3-ubyte.gz")

    assert message == "must be the directory of this file, which has the labels too"


@pytest.mark.parametrize("name", ["my.npz", "my.csv", "nothing/my.txt"])
def test_missing_file_is_an_error(tmp_path: Path, name: str) -> None:
    assert error_for(tmp_path / name) == "does not exist"


def test_another_file_is_no_npz_file(tmp_path: Path) -> None:
    (tmp_path / "my.npz").write_text("age,label")

    assert error_for(tmp_path / "my.npz") == "must be an .npz file of numpy"


class TestFunction:
    def load(self, directory: Path, result: str) -> str:
        text = (
            f"import numpy as np\nx, y = np.eye(3), [0, 1, 1]\ndef data():\n    return {result}\n"
        )
        (directory / "mine.py").write_text(text)
        loaded = load_parts({"data": "./mine.py:data"}, directory)
        return str(loaded["data"])

    def test_returns_samples_and_perhaps_a_test_set(self, tmp_path: Path) -> None:
        samples = read_samples(self.load(tmp_path, "x, y"))
        tested = read_samples(self.load(tmp_path, "x, y, x[:2], y[:2]"))

        assert samples.labels.tolist() == [0, 1, 1]
        assert samples.test is None
        assert tested.test is not None
        assert tested.test[1].tolist() == [0, 1]

    @pytest.mark.parametrize(
        ("result", "message"),
        [
            ("x", "must return (features, labels) or (features, labels, test_features, test_label"),
            ("x, y, x", "must return (features, labels) or (features, labels, test_features, te"),
            ("x, y[1:]", "features (3, 3) and labels (2,): must be (m, …) and (m,) for m samples"),
            ("[[1], [2, 3]], y[:2]", "features and labels must be numpy arrays (setting an array"),
            ("x, z", "fails with NameError: name 'z' is not defined"),
        ],
    )
    def test_error_says_what_it_must_return(
        self, tmp_path: Path, result: str, message: str
    ) -> None:
        assert error_for(self.load(tmp_path, result)).startswith(message)


@pytest.mark.parametrize(
    ("count", "names"), [(2, "0, 1"), (11, "0, 1, 2, 3, 4, 5, 6, 7, 8, 9 and 1 more")]
)
def test_error_for_an_unknown_column_names_some(tmp_path: Path, count: int, names: str) -> None:
    path = tmp_path / "my.csv"
    path.write_text(",".join(map(str, range(count))))

    with pytest.raises(ConfigError) as caught:
        read_samples(str(path), label="kind")

    assert str(caught.value) == f"label = 'kind': must be exactly one column of {path}: {names}"


def test_unknown_name_suggests_a_similar_one() -> None:
    assert error_for("digit") == (
        "does not exist; did you mean 'digits'? must be a path or one of breast-cancer, diabetes, "
        "digits, "
        "fashion-mnist, iris, wine"
    )


@pytest.mark.parametrize("data", ["breast-cancer", "digits"])
def test_error_names_the_package_to_install(monkeypatch: pytest.MonkeyPatch, data: str) -> None:
    monkeypatch.setitem(sys.modules, "sklearn.datasets", None)

    message = "needs scikit-learn, which is not installed: pip install 'comlad[lab]'"
    assert error_for(data) == message
