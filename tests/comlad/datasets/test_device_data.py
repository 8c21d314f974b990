"""Data that devices have of their own, and what the server expects of it."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from comlad.datasets import (
    Arrays,
    SampleData,
    device_arrays,
    hold_out,
    read_device_samples,
    read_test_samples,
)
from comlad.errors import ConfigError

TEST = "age,weight,label\n40,70,well\n60,70,ill\n"
OWN = "weight,label,age\n70,ill,50\n71,well,70\n"

Write = Callable[[str, str], str]


@pytest.fixture
def write(tmp_path: Path) -> Write:
    """Writes a text to a file; gives its path."""

    def write(name: str, text: str) -> str:
        (tmp_path / name).write_text(text)
        return str(tmp_path / name)

    return write


@pytest.fixture
def described(write: Write) -> SampleData:
    """A problem as the server describes it to devices, from its test samples."""
    test = write("test.csv", TEST)
    problem = SampleData(data="devices", test=test, means=(50, 70), deviations=(10, 0))
    return read_test_samples(problem)[0]


def read_device_data(
    problem: SampleData, source: str, devices: tuple[int, ...], subsets: int
) -> Arrays:
    return device_arrays(problem, read_device_samples(problem, source, devices), subsets)


def error_for(problem: SampleData, source: str, devices: tuple[int, ...] = (0,)) -> str:
    with pytest.raises(ConfigError) as caught:
        read_device_data(problem, source, devices, 3)
    return str(caught.value)


def test_samples_are_arranged_and_scaled_as_the_server_says(
    described: SampleData, write: Write
) -> None:
    arrays = read_device_data(described, write("own.csv", OWN), (1,), 3)

    assert arrays["features"].tolist() == [[0, 0], [2, 0]]
    assert arrays["labels"].tolist() == [0, 1]  # "ill" comes before "well"
    assert arrays["classes"].tolist() == [2]
    assert arrays["sizes"].tolist() == [0, 2, 0]
    assert arrays["scales"][1] == 1 / 2


def test_each_device_has_a_source_of_its_own(described: SampleData, write: Write) -> None:
    write("own-0.csv", OWN)
    pattern = write("own-2.csv", "age,weight,label\n60,1,ill\n").replace("own-2", "own-{device}")

    arrays = read_device_data(described, pattern, (2, 0), 3)

    assert arrays["features"][:, 0].tolist() == [0, 2, 1]
    assert arrays["sizes"].tolist() == [2, 0, 1]
    requirement = "must have {device} in place of the id, to name the data of each device"
    assert error_for(described, "own.csv", (0, 2)) == f"--data = 'own.csv': {requirement}"


def test_bytes_beside_numbers_count_as_0_to_1(tmp_path: Path) -> None:
    problem = SampleData(data="devices", shape=(2, 1), classes=2)
    pixels = np.array([[[0], [51]]])
    np.savez(tmp_path / "0.npz", features=pixels.astype(np.uint8), labels=[0])
    np.savez(tmp_path / "1.npz", features=pixels / 255, labels=[1])

    arrays = read_device_data(problem, f"{tmp_path}/{{device}}.npz", (0, 1), 2)

    assert arrays["features"].tolist() == [[[0], [0.2]]] * 2


def test_a_function_may_return_them(write: Write) -> None:
    problem = SampleData(data="devices", shape=(1,), classes=("-1", "1"))
    path = write(
        "ours.py", "import numpy\ndef data():\n    return numpy.ones((2, 1)), [1.0, -1.0]\n"
    )

    arrays = read_device_data(problem, f"{path}:data", (0,), 1)

    assert arrays["labels"].tolist() == [1, 0]


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (OWN.replace("71", "nan"), "line 3 has nan in column 'weight': must be a finite number"),
        (
            OWN.replace("71", ""),
            "line 3 has '' in column 'weight': must be a number, as in all col",
        ),
        (
            OWN.replace("weight", "height"),
            "lacks weight and must not have height: must have the columns age, weight, label",
        ),
        (
            OWN.replace("well", "dead"),
            "sample 2 has the label 'dead': must be one of ill, well, or the experiment must "
            'have classes = ["ill", "well", "dead"]',
        ),
        ("", "must begin with the names of its columns, separated by commas"),
        ("age,weight,label\n", "must have at least one sample after the header"),
    ],
)
def test_error_says_what_does_not_fit(
    described: SampleData, write: Write, text: str, message: str
) -> None:
    source = write("own.csv", text)

    assert error_for(described, source).startswith(f"data = {source!r}: {message}")


def numbered(*sizes: int) -> dict[str, Any]:
    """The arrays of devices with so many samples, which are numbered over all devices."""
    numbers = np.arange(sum(sizes), dtype=np.int64)
    counts = np.array(sizes)
    return {
        "features": numbers[:, None],
        "labels": -numbers,
        "sizes": counts,
        "scales": 1 / np.maximum(counts, 1),
        "classes": np.array([2]),
    }


def test_a_device_holds_out_a_part_of_its_samples() -> None:
    problem = SampleData(data="devices", shape=(1,), classes=2, standardize=False)
    keys = {0: b"a" * 16, 2: b"b" * 16}

    kept, held_out = hold_out(problem, numbered(10, 0, 15, 5), keys)
    again, _ = hold_out(problem, numbered(10, 0, 15, 5), {2: b"b" * 16})

    assert kept["sizes"].tolist() == [8, 0, 12, 5]
    assert kept["scales"].tolist() == [1 / 8, 1, 1 / 12, 1 / 5]
    first, third = (held_out[device]["features"].ravel().tolist() for device in (0, 2))
    assert (len(first), len(third)) == (2, 3)
    assert max(first) < 10 <= min(third) <= max(third) < 25
    assert sorted([*kept["features"].ravel().tolist(), *first, *third]) == [*range(30)]
    assert [*map(abs, kept["labels"].tolist())] == kept["features"].ravel().tolist()
    assert held_out[2]["labels"].tolist() == [-number for number in third]
    # What one device holds out does not depend on the others.
    assert {*again["features"].ravel().tolist()} == {*range(30)} - {*third}


def test_a_device_with_more_samples_holds_out_the_same_ones() -> None:
    """Its model has not been trained on them."""
    problem = SampleData(data="devices", shape=(1,), classes=2, standardize=False)

    before, after = (
        set(hold_out(problem, numbered(size), {0: b"a" * 16})[1][0]["features"].ravel().tolist())
        for size in (1000, 1010)
    )

    assert (len(before), len(after)) == (200, 202)
    assert len(before & after) >= 195


@pytest.mark.parametrize(("fraction", "size"), [(0.2, 2), (0.9, 3)])
def test_a_device_needs_samples_on_both_sides(fraction: float, size: int) -> None:
    problem = SampleData(
        data="devices", shape=(1,), classes=2, standardize=False, held_out=fraction
    )

    with pytest.raises(ConfigError) as caught:
        hold_out(problem, numbered(size), {0: b"a" * 16})

    count = round(fraction * size)
    assert str(caught.value) == (
        f"held_out = {fraction}: leaves device 0 {count} of {size} samples to report on, and "
        f"{size - count} to train on: must be one or more of each"
    )


def test_libsvm_files_may_lack_the_last_features(write: Write) -> None:
    problem = SampleData(data="devices", shape=(3,), classes=("-1", "1"))

    arrays = read_device_data(problem, write("own", "1 1:5\n-1 2:7\n"), (0,), 1)

    assert arrays["features"].tolist() == [[5, 0, 0], [0, 7, 0]]
    found = error_for(problem, write("own", "1 4:5\n"))
    assert found.endswith("a sample has the shape (4,): must be (3,)")


def test_columns_are_not_used_without_their_names(write: Write) -> None:
    source = write("own.csv", OWN)

    error = error_for(SampleData(data="devices", shape=(2,), classes=2), source)

    requirement = "has columns with names: the experiment must name them in [problem] columns"
    assert error == f"data = {source!r}: {requirement}"


@pytest.mark.parametrize(
    ("features", "label", "message"),
    [
        (np.ones((1, 3)), 0, "a sample has the shape (3,): must be (2,)"),
        (np.array([[1, np.inf]]), 0, "features[0, 1] is inf: features must be finite numbers"),
        (np.ones((1, 2)), 3, "sample 1 has the label '3': must be one of 0, 1, 2"),
        (np.ones((1, 2)), -1, "sample 1 has the label '-1': must be one of 0, 1, 2"),
        (np.ones((1, 2)), 0.5, "sample 1 has the label '0.5': must be one of 0, 1, 2"),
        (np.ones((0, 2)), 0, "features must have at least one sample"),
    ],
)
def test_error_names_the_array(tmp_path: Path, features: Any, label: float, message: str) -> None:
    source = str(tmp_path / "own.npz")
    np.savez(source, features=features, labels=np.full(len(features), label))

    error = error_for(SampleData(data="devices", shape=(2,), classes=3), source)

    assert error.startswith(f"data = {source!r}: {message}")


def test_the_test_set_of_a_source_is_used_if_it_has_one(tmp_path: Path) -> None:
    features = np.arange(6.0).reshape(3, 2)
    path = str(tmp_path / "test.npz")
    labels = np.array([0, 1, 2])
    np.savez(path, features=features, labels=labels, test_features=features[1:], test_labels=[1, 0])

    problem, test, _ = read_test_samples(SampleData(data="devices", test=path))

    assert test is not None
    assert test.features.tolist() == features[1:].tolist()
    assert (problem.shape, problem.classes) == ((2,), ("0", "1"))


@pytest.mark.parametrize(
    ("keys", "message"),
    [
        ({}, "test is missing: must be given, or else columns (or shape) and classes"),
        (
            {"shape": (2,), "classes": 2, "class_weights": "balanced"},
            "test is missing: must be given, or else class_weights as numbers",
        ),
        (
            {"test": "x", "owner": "user"},
            "owner = 'user': must be left out with data = \"devices\"",
        ),
        ({"test": "x", "split": "iid"}, "split = 'iid': must be left out with data = \"devices\""),
        (
            {"test": "x", "columns": ("a",), "shape": (1,)},
            "shape = (1,): must be left out with col",
        ),
        ({"test": "x", "columns": ("a", "a")}, "columns = ('a', 'a'): must be different names"),
        ({"test": "x", "shape": (0, 2)}, "shape = (0, 2): must be numbers above 0"),
        ({"test": "x", "classes": (1, "1")}, "classes = (1, '1'): must be two or more different"),
        ({"test": "x", "classes": 1}, "classes = 1: must be two or more different labels"),
        (
            {"test": "x", "shape": (2,), "means": (1.0,), "deviations": (1.0,)},
            "deviations = (1.0,): must be 2 numbers as the means, one for each feature",
        ),
        ({"data": "digits", "test": "x"}, "test = 'x': must be left out unless data = \"devices\""),
    ],
)
def test_keys_must_fit_each_other(keys: dict[str, Any], message: str) -> None:
    with pytest.raises(ConfigError) as caught:
        SampleData(**{"data": "devices", **keys})

    assert str(caught.value).startswith(message)
