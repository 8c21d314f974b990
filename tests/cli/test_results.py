import sys
from pathlib import Path

import pytest
from support.expected_errors import raises
from support.run_files import RunFiles

from comlad_cli.results import load_results


def test_loads_the_rounds_of_several_runs(tmp_path: Path) -> None:
    pytest.importorskip("pandas", reason="NOT TESTED: comlad.load_results, no pandas")
    RunFiles(tmp_path).add({"accuracy": 0.5}, {})

    table = load_results(tmp_path, str(tmp_path))

    assert list(table["run"]) == [str(tmp_path)] * 4
    # The bytes are cumulative, and 3 devices send 120 B each per round.
    assert list(table["up_message_bytes"]) == [360, 720, 360, 720]
    assert list(table["accuracy"].isna()) == [False, True, False, True]
    assert table.drop(columns="run").dtypes.map(lambda dtype: dtype.kind in "if").all()
    with raises("unreadable"):
        load_results(tmp_path / "none")


def test_says_that_pandas_is_missing(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "pandas", None)

    with raises("not-installed"):
        load_results("out")
