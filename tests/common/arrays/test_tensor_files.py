"""Safetensors files, compared with the library's own reader and writer."""

import json
import tracemalloc
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import load_file, save_file
from support.samples import fresh_rng

from comlad.arrays.tensor_files import TensorFiles, write_tensors
from comlad.errors import ConfigError
from comlad.problems import ScriptProblem

ARRAYS = {
    "a.weight": np.arange(6, dtype=np.float32).reshape(2, 3).T,
    "b.count": np.array(7),
    "c.empty": np.zeros((0, 2), np.float32),
    "d.mask": np.array([True, False, True]),
    "e.weight": np.array([0.5, -2], np.float16),
}
INDEX = "model.safetensors.index.json"


def write_shards(directory: Path, arrays: dict[str, np.ndarray]) -> None:
    """Write one file per tensor, in the reverse order of their names."""
    files = {name: f"part-{number}.safetensors" for number, name in enumerate(reversed(arrays))}
    for name, file in files.items():
        save_file({name: np.array(arrays[name], order="C")}, directory / file)
    (directory / INDEX).write_text(json.dumps({"weight_map": files}))


def test_refuses_one_of_several_shards_and_names_the_index(tmp_path: Path) -> None:
    for name in ("model-00001-of-00002.safetensors", "whole-00001-of-00001.safetensors"):
        write_tensors(tmp_path / name, ARRAYS)

    with pytest.raises(ConfigError, match="one of the 2 shards") as caught:
        TensorFiles(tmp_path / "model-00001-of-00002.safetensors")

    assert "name its .safetensors.index.json" in str(caught.value)
    assert TensorFiles(tmp_path / "whole-00001-of-00001.safetensors").keys() == ARRAYS.keys()


def test_the_library_reads_a_written_file(tmp_path: Path) -> None:
    write_tensors(tmp_path / "model", ARRAYS)

    np.testing.assert_equal(load_file(tmp_path / "model"), ARRAYS)


@pytest.mark.parametrize("name", [INDEX, "."])
def test_shards_give_the_same_initial_model_as_one_file(tmp_path: Path, name: str) -> None:
    write_shards(tmp_path, ARRAYS)
    problem = ScriptProblem(str(tmp_path / name))

    objective = problem.objective(problem.load(subsets=1, seed=0))

    assert objective.initial(fresh_rng()).tolist() == [0, 3, 1, 4, 2, 5, 0.5, -2]
    assert objective.initial_buffers().tolist() == [7, 1, 0, 1]


def test_reading_needs_little_more_memory_than_the_model(tmp_path: Path) -> None:
    write_shards(tmp_path, {f"w{i}": np.ones(10**5, np.float32) for i in range(20)})
    problem = ScriptProblem(str(tmp_path))

    tracemalloc.start()
    try:
        model = problem.objective(problem.load(subsets=1, seed=0)).initial(fresh_rng())
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()

    assert peak < 1.2 * model.nbytes


@pytest.mark.parametrize(
    ("index", "message"),
    [
        (None, "contains neither"),
        ("[]", "not an index"),
        ('{"weight_map": {"w": "gone.safetensors"}}', "gone.safetensors"),
        ('{"weight_map": {"w": "part-0.safetensors"}}', "lists the tensor 'w'"),
        ('{"weight_map": {"w": "../other.safetensors"}}', "inside its directory"),
        ('{"weight_map": {"w": "/models/other.safetensors"}}', "inside its directory"),
        ('{"weight_map": {"w": "C:/other.safetensors"}}', "inside its directory"),
        ('{"weight_map": {"w": "NUL"}}', "valid name"),
        ('{"weight_map": {"w": 1}}', "not an index"),
    ],
)
def test_names_the_fault_of_a_sharded_model(
    tmp_path: Path, index: str | None, message: str
) -> None:
    write_shards(tmp_path, ARRAYS)
    (tmp_path / INDEX).unlink()
    if index is not None:
        (tmp_path / INDEX).write_text(index)

    with pytest.raises(ConfigError, match=message):
        TensorFiles(tmp_path)
