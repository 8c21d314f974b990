"""The simulations of docs/guides/measure-bandwidth.md do what it says."""

import shlex
from pathlib import Path

import pytest
from support.cluster import summary_in
from support.document_text import code_blocks, files_in
from support.paths import ROOT

from comlad_cli.main import main

PAGE = (ROOT / "docs/guides/measure-bandwidth.md").read_text("utf-8")


def test_a_grace_period_takes_a_tenth_of_the_simulated_time(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("timed.toml").write_text(files_in(PAGE)["timed.toml"], "utf-8")

    for line in code_blocks(PAGE, "sh")[-1].splitlines():
        main(shlex.split(line)[1:])

    waiting, with_grace = (summary_in(Path("out", name)) for name in ("waiting", "grace"))
    assert waiting["simulated_seconds"] == pytest.approx(130, rel=0.05)
    assert with_grace["simulated_seconds"] == pytest.approx(11, rel=0.05)
    assert f"{waiting['simulated_seconds']:.2f} s, simulated" in capsys.readouterr().out
