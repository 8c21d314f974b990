import io

import pytest
from rich.console import Console

from comlad_cli.output.tables import Table


@pytest.mark.parametrize("width", [20, 125, 130, 200])
def test_cuts_nothing_off_on_a_narrow_terminal(width: int) -> None:
    numbers = [f"0.912{index} ± 0.001{index}" for index in range(6)]
    table = Table(["rule", "compressor", *"abcdef"], [["trimmed mean", "10 %", *numbers]], 2)
    console = Console(file=io.StringIO(), width=width)

    table.print(console)

    text = console.file.getvalue()  # type: ignore[attr-defined]
    assert all(word in text for word in ("compressor", "trimmed", "mean", *numbers))
    assert console.width == width


def test_wraps_long_headings_to_keep_the_columns_apart() -> None:
    headings = ["method", "loss", "uplink bytes", "saving", "payload bits", "payload bits bound"]
    table = Table(headings, [["digits", "0.1234", "2.61 MB", "0.5000", "64.00", "64.00"]])
    console = Console(file=io.StringIO(), width=70)

    table.print(console)

    lines = console.file.getvalue().splitlines()  # type: ignore[attr-defined]
    assert [line.rstrip() for line in lines[:3]] == [
        "                                          payload",
        "                 uplink          payload     bits",
        "method    loss    bytes  saving     bits    bound",
    ]
