import io

import pytest
from rich.console import Console

from comlad_lab.tables import Table


@pytest.mark.parametrize("width", [20, 125, 130, 200])
def test_cuts_nothing_off_on_a_narrow_terminal(width: int) -> None:
    numbers = [f"0.912{index} ± 0.001{index}" for index in range(6)]
    table = Table(["rule", "compressor", *"abcdef"], [["trimmed mean", "10 %", *numbers]], 2)
    console = Console(file=io.StringIO(), width=width)

    table.print(console)

    text = console.file.getvalue()  # type: ignore[attr-defined]
    assert all(word in text for word in ("compressor", "trimmed", "mean", *numbers))
    assert console.width == width
