"""A separate test set for data on the server: `[problem] test`."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest
from support.expected_errors import raises

from comlad.problems.datasets import Data, SampleData

LIBSVM = "1 1:1 3:3\n-1 2:2\n"
TABLE = "age,weight,label\n30,60,no\n50,80,yes\n"


@pytest.fixture(autouse=True)
def _in_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def loaded(train: str, test: str, suffix: str = "", **settings: Any) -> Data:
    """Write both texts to files, and load them into one unscaled subset."""
    Path(f"train{suffix}").write_text(train)
    Path(f"other{suffix}").write_text(test)
    settings = {"standardize": False, **settings}
    return SampleData(data=f"train{suffix}", test=f"other{suffix}", **settings).load(1, 0)


def test_a_narrower_libsvm_test_set_is_padded() -> None:
    data = loaded(LIBSVM, "-1 1:5\n1 2:7\n")

    assert sorted(data.train["features"].tolist()) == [[0, 2, 0], [1, 0, 3]]
    assert data.held_out["features"].tolist() == [[5, 0, 0], [0, 7, 0]]
    assert data.held_out["labels"].tolist() == [0, 1]


def test_a_wider_libsvm_test_set_widens_the_training_samples() -> None:
    data = loaded(LIBSVM, "-1 4:5\n")

    assert sorted(data.train["features"].tolist()) == [[0, 2, 0, 0], [1, 0, 3, 0]]
    assert data.held_out["features"].tolist() == [[0, 0, 0, 5]]


def test_widening_respects_the_memory_limit() -> None:
    with raises("invalid-value", "test") as caught:
        loaded(LIBSVM * 1000, "-1 1000000:5\n")

    assert "14.9 GiB" in str(caught.value)


def test_columns_are_matched_by_name_and_scaled_like_the_training_samples() -> None:
    data = loaded(TABLE, "label,weight,age\nyes,100,20\n", ".csv", standardize=True)

    assert data.held_out["features"].tolist() == [[-2, 3]]


def test_a_missing_column_is_an_error() -> None:
    with raises("mismatch", "test") as caught:
        loaded(TABLE, "age,label\n20,yes\n", ".csv")

    assert "other.csv: missing columns: weight" in str(caught.value)


def test_a_missing_class_does_not_shift_the_others() -> None:
    assert loaded(LIBSVM, "1 1:5\n").held_out["labels"].tolist() == [1]


def test_labels_with_different_names_must_be_renamed() -> None:
    with raises("unknown-name", "test") as caught:
        loaded(LIBSVM, "0 1:5\n1 2:7\n")

    assert "the classes are -1, 1. Use the same labels in all files" in str(caught.value)


def test_a_new_class_must_be_listed() -> None:
    test = "age,weight,label\n20,100,yes.\n"

    with raises("unknown-name", "test") as caught:
        loaded(TABLE, test, ".csv")
    data = loaded(TABLE, test, ".csv", classes=("no", "yes", "yes."))

    assert "other.csv: sample 1" in str(caught.value)
    assert "list all of them in problem.classes" in str(caught.value)
    assert data.held_out["labels"].tolist() == [2]


@pytest.mark.parametrize(
    ("test", "warns"), [(LIBSVM, True), ("-1 2:2\n", True), (f"{LIBSVM}1 1:1 3:4\n", False)]
)
def test_warns_if_all_test_samples_are_training_samples(test: str, warns: bool) -> None:
    codes = [warning.code for warning in loaded(LIBSVM, test).warnings]

    assert ("test-set-in-training-data" in codes) == warns


def test_contradicts_held_out() -> None:
    with raises("conflict", "held_out"):
        loaded(LIBSVM, LIBSVM, held_out=0.5)


def test_replaces_the_test_set_of_the_data() -> None:
    for name, value in (("first", 7), ("second", 8)):
        np.savez(name, features=[[1], [2]], labels=[0, 1], test_features=[[value]], test_labels=[0])

    data = SampleData(data="first.npz", test="second.npz", standardize=False).load(1, 0)

    assert data.held_out["features"].tolist() == [[8]]


@pytest.mark.parametrize(
    ("features", "labels", "fact"),
    [
        (np.ones((2, 4, 3), np.uint8), [0, 1], "(4, 3)"),
        (np.ones((2, 4), np.uint8), [0, 1], "(4,)"),
        (np.ones((2, 4, 4)), [0, 1], "float64"),
        (np.ones((2, 4, 4), np.uint8), [[0, 2], [1, 2]], "(2, 2)"),
    ],
)
def test_arrays_must_fit_the_training_images(features: Any, labels: Any, fact: str) -> None:
    np.savez("train", features=np.ones((2, 4, 4), np.uint8), labels=[0, 1])
    np.savez("other", features=features, labels=labels)

    with raises("mismatch", "test") as caught:
        SampleData(data="train.npz", test="other.npz").load(1, 0)

    assert fact in str(caught.value)


def test_named_columns_are_not_matched_by_position() -> None:
    Path("train").write_text(LIBSVM)
    Path("other.csv").write_text(TABLE)

    with raises("mismatch", "test") as caught:
        SampleData(data="train", test="other.csv").load(1, 0)

    assert "same format" in str(caught.value)
