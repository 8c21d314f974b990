"""comlad.flower and comlad.nvflare where their frameworks are missing."""

import sys
from importlib import import_module

import pytest

import comlad.flower


def test_says_what_to_install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "flwr", None)
    monkeypatch.delitem(sys.modules, "comlad.flower._strategy", raising=False)

    with pytest.raises(ModuleNotFoundError, match=r"pip install flwr"):
        _ = comlad.flower.RobustStrategy


def test_says_what_to_install_for_nvflare(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in [name for name in sys.modules if "nvflare" in name]:
        monkeypatch.delitem(sys.modules, name)
    monkeypatch.setitem(sys.modules, "nvflare", None)

    with pytest.raises(ModuleNotFoundError, match=r"pip install nvflare"):
        import_module("comlad.nvflare")
