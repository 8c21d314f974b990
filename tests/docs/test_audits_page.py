"""The commands of docs/guides/audits.md do what it says."""

import shlex
from pathlib import Path

import pytest
from support.document_text import code_blocks, files_in
from support.paths import ROOT

from comlad_cli.main import main

PAGE = (ROOT / "docs/guides/audits.md").read_text("utf-8")


@pytest.mark.long
def test_the_run_catches_three_devices(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("audited.toml").write_text(files_in(PAGE)["audited.toml"], "utf-8")

    for line in code_blocks(PAGE, "sh")[0].splitlines():
        main(shlex.split(line)[1:])

    printed = capsys.readouterr().out
    findings = code_blocks(PAGE, "text")[0].splitlines()
    assert len(findings) == 3
    assert all(finding in " ".join(printed.split()) for finding in findings)
