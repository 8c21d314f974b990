"""The Python blocks of docs/guides/library.md."""

import re
from importlib.util import find_spec
from pathlib import Path

import pytest

PAGE = (Path(__file__).parents[2] / "docs/guides/library.md").read_text("utf-8")
BLOCKS = re.findall(r"^```python\n(.*?)^```", PAGE, re.MULTILINE | re.DOTALL)


@pytest.mark.parametrize("block", BLOCKS, ids=range(len(BLOCKS)))
def test_runs(block: str, capsys: pytest.CaptureFixture[str]) -> None:
    if "import torch" in block and find_spec("torch") is None:
        pytest.skip(
            "NOT TESTED: the PyTorch loop of docs/guides/library.md, as torch is not installed"
        )

    exec(compile(block, "docs/guides/library.md", "exec"), {})

    for line in capsys.readouterr().out.splitlines():  # "loss: 1.2e-9"
        assert float(line.rpartition(":")[2]) < 1e-3
