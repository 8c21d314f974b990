"""The settings of pretrained models, which work without PyTorch."""

import json
from pathlib import Path
from typing import Any

import pytest
from support.expected_errors import raises

from comlad.problems._network_kinds import LanguageModel
from comlad.problems._pretrained import check_model_files


@pytest.mark.parametrize("model", ["./model.py:build", "../model.py:build", "/code/model.py:build"])
def test_a_function_is_not_a_directory(model: str, tmp_path: Path) -> None:
    problem = LanguageModel(model=model)

    assert problem.directories == []
    assert problem.files() == {}
    assert problem.resolve_paths(tmp_path).pinned().announced().on_device([]).model == model
    with raises("conflict", "revision"):
        LanguageModel(model=model, revision="main")


@pytest.mark.parametrize("index", ["[]", "{}", '{"weight_map": []}', '{"weight_map": {"w": []}}'])
def test_refuses_a_malformed_index_of_weight_files(index: str, tmp_path: Path) -> None:
    (tmp_path / "config.json").write_text("{}")
    (tmp_path / "model-1.safetensors").touch()
    (tmp_path / "model.safetensors.index.json").write_text(index)

    with raises("unreadable", "model"):
        check_model_files("./model", tmp_path)


@pytest.mark.parametrize(
    "config",
    [
        {"attn_implementation": 'a quote " before a /'},
        {"vision_config": {"backbone": "any"}},
    ],
)
def test_refuses_a_model_that_refers_to_the_hub(config: dict[str, Any], tmp_path: Path) -> None:
    (tmp_path / "config.json").write_text(json.dumps(config))
    (tmp_path / "model.safetensors").touch()

    with raises("invalid-value", "model"):
        check_model_files("./model", tmp_path)


@pytest.mark.parametrize("key", ["model", "tokenizer", "revision"])
@pytest.mark.parametrize("path", ["/base", "../base", "./..", ".", "./C:", "./.. ", "\\\\host\\a"])
def test_a_device_refuses_an_unsafe_path(key: str, path: str, tmp_path: Path) -> None:
    settings: dict[str, Any] = {key: path, "sha256": "0"}
    problem = LanguageModel(**settings)

    with raises("invalid-value", key):
        problem.on_device([tmp_path])


def test_a_device_accepts_a_model_on_the_hub() -> None:
    problem = LanguageModel(model="Qwen/Qwen2.5-0.5B", revision="refs/pr/1", sha256="0")

    assert problem.announced().on_device([]) == problem


def test_the_parents_of_the_servers_directory_may_have_any_name(tmp_path: Path) -> None:
    (tmp_path / "my base").mkdir()
    problem = LanguageModel(model="/aux/12:00/my base", sha256="0")

    assert problem.announced().on_device([tmp_path]).model == str(tmp_path / "my base")


def test_a_device_refuses_a_path_as_its_text() -> None:
    problem = LanguageModel(data="private.txt", sha256="0")

    with raises("invalid-value", "data"):
        problem.on_device([])
