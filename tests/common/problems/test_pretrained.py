"""The settings of pretrained models, which work without PyTorch."""

from pathlib import Path

import pytest
from support.expected_errors import raises

from comlad.problems._network_kinds import Vision
from comlad.problems._pretrained import check_model_files


@pytest.mark.parametrize("model", ["./model.py:build", "../model.py:build", "/code/model.py:build"])
def test_a_function_is_not_a_directory(model: str, tmp_path: Path) -> None:
    problem = Vision(model=model)

    assert problem.directories == []
    assert problem.files() == {}
    assert problem.resolve_paths(tmp_path).pinned().announced().on_device([]).model == model
    with raises("conflict", "revision"):
        Vision(model=model, revision="main")


@pytest.mark.parametrize("index", ["[]", "{}", '{"weight_map": []}', '{"weight_map": {"w": []}}'])
def test_refuses_a_malformed_index_of_weight_files(index: str, tmp_path: Path) -> None:
    (tmp_path / "config.json").write_text("{}")
    (tmp_path / "model-1.safetensors").touch()
    (tmp_path / "model.safetensors.index.json").write_text(index)

    with raises("unreadable", "model"):
        check_model_files("./model", tmp_path)
