"""Data that devices have of their own, and what the server expects of it."""

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from support.expected_errors import raises
from support.notices import only_notice
from support.samples import fresh_rng

from comlad.errors import ErrorCode, Notice
from comlad.problems._regression import RidgeRegression
from comlad.problems.datasets import (
    Arrays,
    SampleData,
    Samples,
    Scales,
    columns_without_scales,
    device_arrays,
    hold_out,
    read_device_samples,
    read_test_samples,
    scale_warnings,
    scales_to_report,
    with_common_scales,
    with_test_scales,
)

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


def error_for(problem: SampleData, source: str, code: ErrorCode) -> str:
    with raises(code, "data") as caught:
        read_device_data(problem, source, (0,), 3)
    assert str(caught.value).startswith(source)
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
    with raises("invalid-value", "--data"):
        read_device_data(described, "own.csv", (0, 2), 3)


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
    ("text", "code", "fact"),
    [
        (OWN.replace("71", "nan"), "not-finite", "line 3 has nan in column 'weight'"),
        (OWN.replace("71", ""), "missing", "column 'weight'"),
        (OWN.replace("weight", "height"), "mismatch", "age, weight, label"),
        (OWN.replace("well", "dead"), "unknown-name", 'classes = ["ill", "well", "dead"]'),
        ("", "unreadable", "commas"),
        ("age,weight,label\n", "missing", "no rows"),
    ],
)
def test_error_says_what_does_not_fit(
    described: SampleData, write: Write, text: str, code: ErrorCode, fact: str
) -> None:
    assert fact in error_for(described, write("own.csv", text), code)


def test_libsvm_labels_fit_once_they_are_listed_as_the_classes(write: Write) -> None:
    source = write("own", "+1 1:1\n-1 2:1\n")
    problem = SampleData(data="devices", shape=(2,), classes=2, standardize=False)

    message = error_for(problem, source, "unknown-name")
    arrays = read_device_data(replace(problem, classes=("-1", "1")), source, (0,), 3)

    assert "list them in [problem] classes" in message
    assert arrays["labels"].tolist() == [1, 0]


def test_a_wider_libsvm_file_fits_with_the_suggested_shape(write: Write) -> None:
    source = write("own", "1 1:1\n0 3:1\n")
    problem = SampleData(data="devices", shape=(2,), classes=2, standardize=False)

    message = error_for(problem, source, "mismatch")
    arrays = read_device_data(replace(problem, shape=(3,)), source, (0,), 3)

    assert "shape = [3]" in message
    assert arrays["features"].tolist() == [[1, 0, 0], [0, 0, 1]]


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

    with raises("invalid-value", "held_out"):
        hold_out(problem, numbered(size), {0: b"a" * 16})


def test_libsvm_files_may_lack_the_last_features(write: Write) -> None:
    problem = SampleData(data="devices", shape=(3,), classes=("-1", "1"))

    arrays = read_device_data(problem, write("own", "1 1:5\n-1 2:7\n"), (0,), 1)

    assert arrays["features"].tolist() == [[5, 0, 0], [0, 7, 0]]
    assert "(4,)" in error_for(problem, write("own", "1 4:5\n"), "mismatch")


def test_a_narrow_libsvm_test_set_requires_the_shape(write: Write) -> None:
    problem = SampleData(data="devices", test=write("test", "1 1:5\n-1 2:7\n"))
    source = write("own", "1 3:5\n")

    error = error_for(read_test_samples(problem)[0], source, "mismatch")
    fixed, test, _ = read_test_samples(replace(problem, shape=(3,)))

    assert "[problem] test" in error
    assert "shape = [3]" in error
    assert test is not None
    assert test.features.tolist() == [[5, 0, 0], [0, 7, 0]]
    assert read_device_data(fixed, source, (0,), 1)["features"].tolist() == [[0, 0, 5]]


def test_columns_are_not_used_without_their_names(write: Write) -> None:
    source = write("own.csv", OWN)

    error = error_for(SampleData(data="devices", shape=(2,), classes=2), source, "mismatch")

    assert "[problem] columns" in error


@pytest.mark.parametrize(
    ("features", "label", "code", "fact"),
    [
        (np.ones((1, 3)), 0, "mismatch", "(3,)"),
        (np.array([[1, np.inf]]), 0, "not-finite", "features[0, 1]"),
        (np.ones((1, 2)), 3, "unknown-name", "'3'"),
        (np.ones((1, 2)), -1, "unknown-name", "'-1'"),
        (np.ones((1, 2)), 0.5, "unknown-name", "'0.5'"),
        (np.ones((0, 2)), 0, "missing", "features"),
    ],
)
def test_error_names_the_array(
    tmp_path: Path, features: Any, label: float, code: ErrorCode, fact: str
) -> None:
    source = str(tmp_path / "own.npz")
    np.savez(source, features=features, labels=np.full(len(features), label))

    assert fact in error_for(SampleData(data="devices", shape=(2,), classes=3), source, code)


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
    ("keys", "code", "key"),
    [
        ({}, "missing", "test"),
        ({"shape": (2,), "classes": 2, "class_weights": "balanced"}, "missing", "test"),
        ({"test": "x", "owner": "user"}, "conflict", "owner"),
        ({"test": "x", "split": "iid"}, "conflict", "split"),
        ({"test": "x", "columns": ("a",), "shape": (1,)}, "conflict", "shape"),
        ({"test": "x", "columns": ("a", "a")}, "invalid-value", "columns"),
        ({"test": "x", "shape": (0, 2)}, "invalid-value", "shape"),
        ({"test": "x", "classes": (1, "1")}, "invalid-value", "classes"),
        ({"test": "x", "classes": 1}, "invalid-value", "classes"),
        ({"test": "x", "shape": (2,), "means": (1,), "deviations": (1,)}, "mismatch", "deviations"),
        ({"data": "digits", "shape": (2,)}, "conflict", "shape"),
        ({"data": "digits", "test": "x", "standardize": "test"}, "conflict", "standardize"),
    ],
)
def test_keys_must_fit_each_other(keys: dict[str, Any], code: ErrorCode, key: str) -> None:
    with raises(code, key):
        SampleData(**{"data": "devices", **keys})


PROBLEM = SampleData(data="devices", columns=("weight",), classes=2)


def column(*values: float) -> Samples:
    return Samples(np.array(values)[:, None], np.zeros(len(values)))


def common(f: int, *stated: tuple[float, float]) -> tuple[float, float, list[Notice]]:
    """The common mean and deviation, and the warnings."""
    scales = {i: Scales(*np.array(each, float)[:, None]) for i, each in enumerate(stated)}
    problem, warnings = with_common_scales(PROBLEM, scales, f)
    (mean,) = problem.means or ()
    (deviation,) = problem.deviations or ()
    return mean, deviation, warnings


def test_a_device_states_rounded_numbers_of_five_samples_or_more() -> None:
    stated = scales_to_report(PROBLEM, column(61.3, 70.2, 88.8, 75.1, 66.9))  # 72.46 ± 9.32

    assert np.array(stated).tolist() == [[72], [9]]
    assert scales_to_report(PROBLEM, column(61.3, 70.2, 88.8, 75.1)) is None


def test_only_scales_that_the_experiment_lacks_are_asked_for() -> None:
    regression = RidgeRegression(data="devices", columns=("weight",))

    assert columns_without_scales(regression) == ("weight", "label")
    assert columns_without_scales(replace(regression, means=(1,), deviations=(1,))) == ("label",)
    assert columns_without_scales(replace(regression, standardize=False)) == ()
    assert columns_without_scales(replace(PROBLEM, columns=None, shape=(8, 8))) == ()


def test_without_trimming_the_scales_are_those_of_all_samples() -> None:
    values = fresh_rng().normal([[0], [5], [40]], [[1], [0], [3]], (3, 50))

    mean, deviation, _ = common(0, *((row.mean(), row.std()) for row in values))

    assert (mean, deviation) == pytest.approx((values.mean(), values.std()))


@pytest.mark.parametrize("attack", [(1e100, 1e100), (-1e100, 0), (70, 0), (70, 1e-300)])
def test_f_devices_cannot_leave_the_honest_range(attack: tuple[float, float]) -> None:
    mean, deviation, _ = common(2, (68, 9), attack, (70, 10), attack, (72, 11))

    assert 68 <= mean <= 72
    assert 9 <= deviation <= np.hypot(11, 4)


def test_a_column_that_varies_on_one_device_is_kept() -> None:
    mean, deviation, warnings = common(1, *[(0.1, 0)] * 4, (0.5, 0.5))

    assert (mean, deviation) == (0.1, 1)
    assert only_notice(warnings, "column-varies-rarely").text.startswith("weight: ")


def test_warns_of_another_unit() -> None:
    scaled = replace(PROBLEM, means=(70,), deviations=(10,))

    _, _, (warning,) = common(1, (70, 9), (70_000, 9000), (72, 9))
    assert (warning.code, warning.devices) == ("device-scales-differ", (1,))
    assert warning.text.startswith("weight: devices 1 ")
    assert scale_warnings(scaled, {1: column(60_000, 80_000)})[0].text.startswith("weight: ")
    assert scale_warnings(scaled, {1: column(40, 140)}) == []


def test_too_few_devices_set_no_scale() -> None:
    mean, deviation, warnings = common(1, (70, 9), (1e9, 1e9))

    assert (mean, deviation) == (0, 1)
    assert "[problem] means and deviations" in only_notice(warnings, "nothing-scaled").text


def test_warns_of_a_column_that_is_constant_at_the_server() -> None:
    problem, (warning,) = with_test_scales(PROBLEM, column(0, 0))

    assert problem.deviations == (1,)
    assert warning.code == "column-constant-in-test-set"
    assert warning.text.startswith("weight: ")
    (warning,) = scale_warnings(replace(problem, deviations=(0,)), {0: column(0, 1)})
    assert warning.code == "column-disabled"
    assert warning.text.startswith("weight: ")
