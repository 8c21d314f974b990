"""The commands of docs/audits.md do what it says."""

import shlex
import tomllib
from pathlib import Path

import pytest
from document_text import code_blocks, files_in

import comlad
from comlad.audit import Audit
from comlad.config import write_fields
from comlad_lab.cli import main

PAGE = (Path(__file__).parents[2] / "docs" / "audits.md").read_text("utf-8")


@pytest.mark.long
def test_the_run_catches_three_devices(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("audited.toml").write_text(files_in(PAGE)["audited.toml"], "utf-8")

    for line in code_blocks(PAGE, "sh")[0].splitlines():
        main(shlex.split(line)[1:])

    printed = capsys.readouterr().out
    assert code_blocks(PAGE, "text")[0] in printed
    assert printed.count("confirmed: ") == 3


@pytest.mark.long
def test_the_adaptive_attack_ruins_the_model_although_all_attackers_are_caught(
    tmp_path: Path,
) -> None:
    (tmp_path / "undo.py").write_text(files_in(PAGE)["undo.py"], "utf-8")
    tables = tomllib.loads(files_in(PAGE)["audited.toml"]) | {
        "devices": {"count": 10, "byzantine": [0, 1, 2, 3]},
        "coding": {"tasks": "redrawn"},
        "aggregator": {"kind": "mean", "before": [{"kind": "arc"}]},
        "attack": {"kind": f"{tmp_path}/undo.py:Undo"},
    }

    summary = comlad.run(tables).summary

    assert len(summary["audit"]["caught"]) == 4
    assert summary["accuracy"] == pytest.approx(0.07, abs=0.01)  # the lowest of the 12 seeds


def test_has_every_key_with_its_default() -> None:
    assert tomllib.loads(code_blocks(PAGE, "toml")[0])["audit"] == write_fields(Audit(1, 0))
