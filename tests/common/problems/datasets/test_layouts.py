"""The layouts in which researchers have their data give the same arrays as comlad's own layout."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest
from support.expected_errors import raises
from support.notices import only_notice

from comlad.errors import ErrorCode
from comlad.plugins.files import load_references
from comlad.problems import LinearRegression, SoftmaxRegression
from comlad.problems._regression import RidgeRegression
from comlad.problems.datasets import Data, SampleData, with_validation_samples

RNG = np.random.default_rng(0)
X = RNG.integers(256, size=(30, 6, 6, 3), dtype=np.uint8)
X_TEST = RNG.integers(256, size=(9, 6, 6, 3), dtype=np.uint8)
Y = np.arange(30) % 3
Y_TEST = np.arange(9) % 3
OWN = {"features": X, "labels": Y, "test_features": X_TEST, "test_labels": Y_TEST}
UNUSED = "data-partly-unused"


@pytest.fixture(autouse=True)
def _in_a_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def saved(name: str = "data.npz", /, **arrays: Any) -> str:
    np.savez(name, **arrays)
    return name


def load(source: str, **settings: Any) -> Data:
    return SoftmaxRegression(data=source, **settings).load(3, seed=0)


def assert_same(data: Data, expected: Data) -> None:
    np.testing.assert_equal(dict(data.train), dict(expected.train))
    np.testing.assert_equal(dict(data.held_out), dict(expected.held_out))
    assert data.train["labels"].shape == expected.train["labels"].shape


class TestNames:
    @pytest.mark.parametrize(
        "names",
        [
            "x_train y_train x_test y_test",
            "X_train y_train X_test y_test",
            "train_images train_labels test_images test_labels",
            "train_x train_y test_x test_y",
            "X y X_test y_test",
            "data target test_data test_target",
        ],
    )
    def test_usual_ones_load(self, names: str) -> None:
        data = load(saved(**dict(zip(names.split(), OWN.values(), strict=True))))

        assert_same(data, load(saved(**OWN)))
        assert data.warnings == ()

    def test_a_test_file_may_have_only_test_arrays(self) -> None:
        data = load(saved(X=X, y=Y), test=saved("test.npz", x_test=X_TEST, y_test=Y_TEST[:, None]))

        assert_same(data, load(saved(**OWN)))
        assert data.warnings == ()

    def test_a_function_may_return_the_pairs_of_keras(self) -> None:
        Path("keras_like.py").write_text(
            "import numpy as np\n"
            "def load():\n"
            "    with np.load('data.npz') as file:\n"
            "        x, y, x_test, y_test = file.values()\n"
            "    return (x, y), (x_test, y_test)\n"
        )
        expected = load(saved(**OWN))

        assert_same(load(load_references({"data": "keras_like.py:load"})["data"]), expected)

    @pytest.mark.parametrize(
        ("names", "code"),
        [
            ("X y X_train y_train", "conflict"),  # X may include the test samples
            ("X images y", "conflict"),
            ("x y labels", "conflict"),  # x and y may be coordinates
            ("x_val y_val x_test y_test", "conflict"),
            ("arr_0 arr_1", "missing"),
            ("x_train y_test", "missing"),
        ],
    )
    def test_unclear_ones_are_refused(self, names: str, code: ErrorCode) -> None:
        with raises(code, "data") as caught:
            load(saved(**dict.fromkeys(names.split(), X)))

        assert "name them features and labels" in str(caught.value)


class TestLabels:
    @pytest.mark.parametrize(
        ("labels", "classes"),
        [
            (Y[:, None].astype(np.uint8), "012"),
            (Y.astype(np.float32), "012"),
            (np.eye(3, dtype=np.float32)[Y], "012"),
            (np.eye(3, dtype=bool)[Y], "012"),
            (Y + 1, "123"),
            (Y - 1.0, ("-1", "0", "1")),
            (np.array(["a", "b", "c"])[Y, None], "abc"),
            (np.array([b"a", b"b", b"c"])[Y], "abc"),
        ],
    )
    def test_usual_ones_load(self, labels: Any, classes: Any) -> None:
        data = load(saved(features=X, labels=labels))

        assert_same(data, load(saved(features=X, labels=Y)))
        assert data.encoding is not None
        assert data.encoding.classes == tuple(classes)

    @pytest.mark.parametrize("column", [{"labels": Y[:, None]}, {"test_labels": Y_TEST[:, None]}])
    def test_only_one_part_may_have_a_column(self, column: dict[str, Any]) -> None:
        assert_same(load(saved(**OWN | column)), load(saved(**OWN)))

    def test_a_column_of_targets_loads(self) -> None:
        column = RidgeRegression(data=saved(X=X[:, 0, 0], y=Y[:, None] / 7)).load(3, 0)

        assert_same(column, RidgeRegression(data=saved(X=X[:, 0, 0], y=Y / 7)).load(3, 0))

    def test_several_targets_are_not_one_hot(self) -> None:
        with raises("mismatch", "data"):
            RidgeRegression(data=saved(X=X[:, 0, 0], y=np.eye(3)[Y])).load(3, 0)

    @pytest.mark.parametrize("row", [[1, 1, 0], [0, 0, 0], [0.5, 0.5, 0], [2, 0, 0], [1, 1, -1]])
    def test_a_single_different_row_is_not_one_hot(self, row: list[float]) -> None:
        labels = np.eye(3)[Y]
        labels[-1] = row

        with raises("mismatch", "data"):
            load(saved(X=X, y=labels))

    def test_one_hot_columns_are_not_matched_with_other_classes(self) -> None:
        labels = np.eye(3)[Y]
        with raises("mismatch", "data") as caught:
            load(saved(X=X, y=labels), classes=(1, 2, 3))

        fixed = load(saved(X=X, y=np.array([1, 2, 3])[labels.argmax(axis=1)]), classes=(1, 2, 3))

        assert "np.array(CLASSES)[labels.argmax(axis=1)]" in str(caught.value)
        assert_same(fixed, load(saved(X=X, y=Y)))

    def test_a_custom_loss_keeps_its_column(self) -> None:
        class CustomLoss(SampleData):
            def has_raw_labels(self) -> bool:
                return True

        data = CustomLoss(data=saved(X=X, y=Y[:, None])).load(3, 0)

        assert data.held_out["labels"].shape == (6, 1)

    @pytest.mark.parametrize(("features", "labels"), [(Y / 2, Y), (X, Y[None])])
    def test_a_wrong_axis_has_a_fix(self, features: Any, labels: Any) -> None:
        with raises("mismatch", "data") as caught:
            load(saved(X=features, y=labels))

        assert f"{features.shape} and {labels.shape}; reshape them to (m, P)" in str(caught.value)
        assert load(saved(X=features.reshape(30, -1), y=labels.ravel())).has_classes


class TestUnusedParts:
    def test_the_validation_set_of_medmnist(self) -> None:
        arrays: dict[str, Any] = {}
        for part, x, y in (("train", X, Y), ("val", X[:3], Y[:3]), ("test", X_TEST, Y_TEST)):
            arrays |= {f"{part}_images": x, f"{part}_labels": y[:, None]}

        data = load(saved(**arrays))

        assert_same(data, load(saved(**OWN)))
        assert "ignoring val_images, val_labels," in only_notice(data.warnings, UNUSED).text

    def test_further_arrays_next_to_the_own_names(self) -> None:
        data = load(saved(**OWN, x=X[::-1], y=Y[::-1], names=np.array([None])))

        assert_same(data, load(saved(**OWN)))
        assert "ignoring x, y, names," in only_notice(data.warnings, UNUSED).text

    def test_samples_beyond_the_sizes(self) -> None:
        source = saved(features=X, labels=Y)  # 6 of the 30 samples are held out

        assert (
            "ignoring 9 of 24" in only_notice(load(source, sizes=(5, 5, 5)).warnings, UNUSED).text
        )
        assert load(source, sizes=(8, 8, 8)).warnings == ()

    def test_owners_without_a_split(self) -> None:
        source = saved(X=X, y=Y, owners=Y[:, None])

        assert 'split = "owner"' in only_notice(load(source).warnings, UNUSED).text
        assert load(source, split="owner").warnings == ()

    def test_the_parts_that_the_key_test_replaces(self) -> None:
        data = load(saved(**OWN), test=saved("test.npz", **OWN))

        assert [notice.text.partition(",")[0] for notice in data.warnings] == [
            "data.npz: ignoring the test set",
            "test.npz: ignoring the training set",
        ]
        assert load("data.npz", test="data.npz").warnings == ()

    def test_the_test_set_of_a_validation_file(self) -> None:
        problem = SoftmaxRegression(data=saved(**OWN), validation=saved("validation.npz", **OWN))

        data = with_validation_samples(problem, problem.load(3, 0))

        assert only_notice(data.warnings, UNUSED).text.startswith("validation.npz")

    def test_test_images_without_labels(self, tmp_path: Path) -> None:
        for name, array in (("train-images", X[..., 0]), ("train-labels", Y), ("t10k-images", X)):
            header = bytes([0, 0, 8, array.ndim]) + np.array(array.shape, ">u4").tobytes()
            Path(f"{name}-idx{array.ndim}-ubyte").write_bytes(header + array.astype("u1").tobytes())

        assert "t10k-images" in only_notice(load(str(tmp_path)).warnings, UNUSED).text

    def test_further_arrays_of_a_linear_regression(self) -> None:
        source = saved(features=np.eye(3), targets=np.ones((3, 1)), weights=np.ones(3))

        data = LinearRegression(arrays=source).load(3, 0)

        assert data.train["targets"].shape == (3,)
        assert "ignoring weights," in only_notice(data.warnings, UNUSED).text


def test_a_validation_table_for_images_gets_advice_that_works() -> None:
    Path("validation.csv").write_text("a,b,label\n1,2,0\n", "utf-8")
    problem = SoftmaxRegression(data=saved(**OWN), validation="validation.csv")
    data = problem.load(3, seed=0)

    with raises("mismatch") as error:
        with_validation_samples(problem, data)
    advised_file = saved("validation.npz", features=X[:6], labels=Y[:6])
    advised = SoftmaxRegression(data="data.npz", validation=advised_file)

    assert "those of data do not; use the same format for both" in str(error.value)
    assert len(with_validation_samples(advised, data).validation["labels"]) == 6
