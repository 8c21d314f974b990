"""The commands of docs/guides/failures.md do what it says."""

from pathlib import Path

import pytest
from support.cluster import summary_in
from support.document_text import code_blocks, files_in, read_page
from support.example_copies import run_script

PAGE = read_page("docs/guides/failures.md")


@pytest.mark.long
@pytest.mark.integration
def test_the_run_with_a_grace_period_learns_and_is_replayed_exactly(tmp_path: Path) -> None:
    (tmp_path / "stragglers.toml").write_text(files_in(PAGE)["stragglers.toml"], "utf-8")
    run, replay = [block for block in code_blocks(PAGE, "sh") if "out/grace" in block]

    output = run_script(run + replay, tmp_path)

    assert "the same model, bit for bit" in output
    assert summary_in(tmp_path / "out/grace")["accuracy"] > 0.8
