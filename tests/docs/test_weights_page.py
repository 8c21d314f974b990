"""The commands of docs/guides/weights.md do what it says."""

import re
import shlex
import tomllib
from pathlib import Path

import pytest
from document_text import code_blocks, files_in

from comlad.aggregation import Aggregation
from comlad_lab.cli import main

PAGE = (Path(__file__).parents[2] / "docs/guides/weights.md").read_text("utf-8")


def test_the_run_withstands_the_second_site_and_names_the_first(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("sites.toml").write_text(files_in(PAGE)["sites.toml"], "utf-8")

    for line in code_blocks(PAGE, "sh")[0].splitlines():
        main(shlex.split(line)[1:])

    printed = capsys.readouterr().out
    assert float(re.findall(r"^  accuracy +([\d.]+)", printed, re.MULTILINE)[0]) > 0.9
    assert next(line for line in PAGE.splitlines() if line.startswith("device 0")) in printed


def test_the_examples_of_rules_work() -> None:
    exec(code_blocks(PAGE, "python")[0], {})

    assert not Aggregation.of(tomllib.loads(code_blocks(PAGE, "toml")[0])["aggregator"]).uses_f
