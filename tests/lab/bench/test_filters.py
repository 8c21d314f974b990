"""The benchmark of filter attacks runs."""

import shutil

import pytest

from bench.filters import main


@pytest.mark.long
@pytest.mark.skipif(not shutil.which("cc"), reason="NOT TESTED HERE: cc is not installed")
def test_prints_a_row(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    monkeypatch.setattr("sys.argv", ["filters", "--rounds=2", "--repeat=1", "--engine=inprocess"])

    main()

    assert "| inprocess |" in capsys.readouterr().out
