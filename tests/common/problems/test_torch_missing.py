import sys
from pathlib import Path

import pytest
from support.expected_errors import raises

from comlad.errors import ConfigError
from comlad.plugins.files import load_references
from comlad.problems import PROBLEMS, Data

HINT = "pip install torch"


def test_says_how_to_install_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "torch", None)
    for module in ("labels", "objective", "network", "modules"):
        monkeypatch.delitem(sys.modules, f"comlad.problems._pytorch.{module}", raising=False)

    with raises("not-installed", "model") as caught:
        PROBLEMS.read({"kind": "torch"}).objective(Data({}))

    caught.match(HINT)


def test_says_so_if_the_model_is_in_a_file(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setitem(sys.modules, "torch", None)
    (tmp_path / "nets.py").write_text("import torch")

    with pytest.raises(ConfigError, match=r"line 1: ModuleNotFoundError: .*torch"):
        load_references({"model": "nets.py:cnn"}, tmp_path)
