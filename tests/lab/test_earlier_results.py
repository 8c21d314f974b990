"""An audited run of version 0.5.0 still loads, although it has recorded removed keys.

tests/recorded/version-0.5.0 is that version's output.
"""

import shutil
from pathlib import Path

import pytest
import tomli_w
from support.cluster import summary_in
from support.expected_errors import raises

import comlad
from comlad.config import read_toml
from comlad_lab.cli import main
from comlad_lab.engines.replay import replay_run
from comlad_server.records import RunReader

RECORDED = Path(__file__).parents[1] / "recorded" / "version-0.5.0"
OLD = Path("old")


@pytest.fixture(autouse=True)
def _in_a_copy(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    shutil.copytree(RECORDED, OLD)


def test_a_run_is_reported(capsys: pytest.CaptureFixture[str]) -> None:
    main(["report", "old"])

    assert "caught in round" in capsys.readouterr().out


def test_a_run_resumes() -> None:
    earlier_rounds = summary_in(OLD)["rounds"]

    summary = comlad.run("old/experiment.toml", {"rounds": 12}, out=OLD, resume=True).summary

    assert summary["rounds"] >= 12
    assert [restart["round"] for restart in summary["resumed"]] == [earlier_rounds]


def test_a_run_is_replayed() -> None:
    again = comlad.run("old/resolved.toml")
    run = RunReader(OLD)
    list(run.read())

    replayed = replay_run(run, data=None)

    # The recorded digest may come from a different CPU.
    assert replayed.model_sha256 == again.summary["model_sha256"]
    assert not replayed.divergence


def test_a_rerun_refuses_a_removed_key_that_the_user_chose() -> None:
    file = OLD / "resolved.toml"
    record = read_toml(file)
    record["chosen"]["audit"]["alert"] = 5
    record["resolved"]["audit"]["alert"] = 5
    file.write_text(tomli_w.dumps(record))

    with raises("removed", "audit.alert"):
        comlad.run(file)
