"""The cache key of a run depends on the contents of its data, and its byte axes never fall."""

from pathlib import Path
from typing import Any

import pytest
from support.samples import tables

from comlad.experiment.toml_tables import read_experiment
from comlad_cli.study.run_result import CurvePoint, _with_rising_bytes, result_key


@pytest.mark.parametrize(
    ("problem", "file", "counts"),
    [
        ({"data": "a.csv"}, "a.csv", True),
        ({"data": "."}, "t10k-labels-idx1-ubyte.gz", True),
        ({"data": "letters"}, "letters-train-images-idx3-ubyte", True),
        ({"kind": "linear-regression", "arrays": "a.npz"}, "a.npz", True),
        ({"data": "a.csv", "test": "test.csv"}, "test.csv", True),
        ({"data": "a.csv", "validation": "validation.csv"}, "validation.csv", True),
        ({"data": "."}, "notes.txt", False),
        ({"data": "digits"}, "digits", False),
    ],
)
def test_has_a_different_key_after_an_edit_of_the_data(
    problem: dict[str, Any],
    file: str,
    *,
    counts: bool,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.chdir(tmp_path)
    problem = {"kind": "softmax-regression", **problem}
    experiment = read_experiment(tables(problem=problem, coding=None), tmp_path)
    keys = []

    for text in "aba":
        Path(file).write_text(text)
        keys.append(result_key(experiment, "inprocess"))

    assert keys[0] == keys[2]
    assert (keys[0] != keys[1]) == counts


@pytest.mark.parametrize("initial", ["model.safetensors.index.json", ".", "part.safetensors"])
def test_has_a_different_key_after_an_edit_of_a_shard(initial: str, tmp_path: Path) -> None:
    index = '{"weight_map": {"w": "part.safetensors"}}'
    (tmp_path / "model.safetensors.index.json").write_text(index)
    problem = {"kind": "script", "initial": initial}
    settings = {"rounds": 1, "preset": "fedavg", "devices": {"count": 2}, "problem": problem}
    experiment = read_experiment(settings, tmp_path)
    keys = []

    for text in "aba":
        (tmp_path / "part.safetensors").write_text(text)
        keys.append(result_key(experiment, "inprocess"))

    assert keys[0] == keys[2] != keys[1]


def test_has_a_different_key_after_an_edit_of_a_listed_file(tmp_path: Path) -> None:
    (tmp_path / "configs").mkdir()
    experiment = read_experiment(tables(devices={"count": 5, "files": ["configs"]}), tmp_path)
    keys = []

    for text in "aba":
        (tmp_path / "configs/rates.json").write_text(text)
        keys.append(result_key(experiment, "processes"))

    assert keys[0] == keys[2] != keys[1]


def test_has_a_different_key_after_an_edit_of_a_trace(tmp_path: Path) -> None:
    network = {"groups": {"car": {"devices": 0, "uplink": {"trace": "up"}}}}
    experiment = read_experiment(tables(network=network), tmp_path)
    keys = []

    for text in "121":
        (tmp_path / "up").write_text(text)
        keys.append(result_key(experiment, "processes"))

    assert keys[0] == keys[2] != keys[1]


def test_an_early_median_of_few_devices_does_not_raise_the_later_bytes() -> None:
    sizes = [0, 10**9, 200, 300]  # an attacker was one of the two participants of round 0
    curve = [CurvePoint(rounds, {}, uplink=size, traffic=size) for rounds, size in enumerate(sizes)]

    rising = _with_rising_bytes(curve)

    assert [point.uplink for point in rising] == [0, 200, 200, 300]
    assert [point.traffic for point in rising] == [0, 200, 200, 300]
