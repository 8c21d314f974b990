"""comlad.adapters.flower and comlad.adapters.nvflare where their frameworks are missing."""

import sys
from importlib import import_module

import pytest


@pytest.mark.parametrize(("module", "package"), [("flower", "flwr"), ("nvflare", "nvflare")])
def test_says_what_to_install(monkeypatch: pytest.MonkeyPatch, module: str, package: str) -> None:
    for name in [
        name for name in sys.modules if name.startswith((f"comlad.adapters.{module}", package))
    ]:
        monkeypatch.delitem(sys.modules, name)
    monkeypatch.setitem(sys.modules, package, None)

    with pytest.raises(ModuleNotFoundError, match=f"pip install {package}"):
        import_module(f"comlad.adapters.{module}")
