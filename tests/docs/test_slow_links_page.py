"""The commands of docs/guides/slow-links.md do what it says."""

import shlex
from pathlib import Path

import pytest
from support.cluster import summary_in
from support.document_text import code_blocks, files_in

from comlad_lab.cli import main

PAGE = (Path(__file__).parents[2] / "docs/guides/slow-links.md").read_text("utf-8")


@pytest.mark.long
@pytest.mark.integration
def test_the_run_with_a_grace_period_learns_and_is_replayed_exactly(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("stragglers.toml").write_text(files_in(PAGE)["stragglers.toml"], "utf-8")

    for line in code_blocks(PAGE, "sh")[0].splitlines():
        main(shlex.split(line)[1:])

    assert "the same model, bit for bit" in capsys.readouterr().out
    assert summary_in(Path("out/stragglers"))["accuracy"] > 0.8
