"""The settings of pretrained models, which work without PyTorch."""

from pathlib import Path

import pytest
from expected_errors import raises

from comlad.problems import Vision


@pytest.mark.parametrize("model", ["./model.py:build", "../model.py:build", "/code/model.py:build"])
def test_a_function_is_not_a_directory(model: str, tmp_path: Path) -> None:
    problem = Vision(model=model)

    assert problem.directories == []
    assert problem.files() == {}
    assert problem.resolve_paths(tmp_path).pinned().announced().on_device([]).model == model
    with raises("conflict", "revision"):
        Vision(model=model, revision="main")
