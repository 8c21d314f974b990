"""Results of version 0.3.0 still load. tests/recorded/version-0.3.0 has that version's output."""

import json
import shutil
from pathlib import Path

import pytest
from support.expected_errors import raises
from support.summaries import total_bytes

import comlad
from comlad.config import read_saved_tables, read_toml
from comlad.experiment import read_experiment_file
from comlad_lab.cli import main
from comlad_lab.commands.report import report
from comlad_lab.commands.verify import verify
from comlad_lab.study._run_result import load_result, read_run
from comlad_server.ledger import Purpose
from comlad_server.records import RunReader

RECORDED = Path(__file__).parents[1] / "recorded" / "version-0.3.0"


@pytest.fixture(autouse=True)
def _in_a_copy(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    shutil.copytree(RECORDED, tmp_path, dirs_exist_ok=True)
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize(
    ("name", "remark"),
    [
        ("plain", None),
        ("script", None),
        ("async", "asynchronous rounds (max_staleness = 3)"),
        ("private", "epsilon = 8 and delta = 1e-05, but the noise was simulated"),
    ],
)
def test_a_report_names_only_the_removed_features_that_the_run_used(
    name: str, remark: str | None
) -> None:
    report(Path(name), None, replay=False, data=None, as_json=False)

    text = " ".join(Path(name, "report.txt").read_text("utf-8").split())
    assert ("removed" in text) == (remark is not None)
    assert remark is None or remark in text


def test_a_busy_device_of_an_asynchronous_run_does_not_count_as_accepted() -> None:
    run = RunReader(Path("async"))

    list(run.read())

    # Three devices replied in all six rounds. Device 2 took three times as long, so twice.
    assert [device.accepted for device in run.totals.by_device] == [6, 6, 2, 6]
    assert run.totals.accepted == run.final_summary().accepted


@pytest.mark.parametrize("with_device_bytes", [False, True])
def test_the_ledger_is_rebuilt_from_the_rounds_and_the_setup(with_device_bytes: bool) -> None:
    file = Path("plain/summary.json")
    saved = json.loads(file.read_text("utf-8"))
    file.write_text(json.dumps(saved | {"setup": {"up": {"tcp": 700}, "down": {"tcp": 5000}}}))
    run = RunReader(Path("plain"), with_device_bytes=with_device_bytes)

    list(run.read())

    traffic = run.final_summary().traffic
    assert traffic.purposes[Purpose.ROUNDS].bytes == saved["bytes"]
    # That version did not count the setup by device.
    assert traffic.purposes[Purpose.SETUP].no_device["down"]["tcp"] == 5000
    # All updates have the same size.
    update_bytes = saved["bytes"]["up"]["payload"] / saved["accepted"]
    assert traffic.per_round["up"]["payload"].median == update_bytes


def test_a_comparison_shows_the_current_names() -> None:
    experiment, _ = read_run(Path("script"))

    assert experiment["problem"]["kind"] == "script"
    assert "max_staleness" not in experiment["devices"]


def test_the_record_of_an_audited_run_is_verified() -> None:
    assert "unchanged" in next(verify(Path("audited")))


def test_a_saved_experiment_runs_again() -> None:
    assert read_experiment_file(Path("plain/experiment.toml")).rounds == 4
    assert read_experiment_file(Path("script/experiment.toml")).uses_scripts


def test_a_run_resumes() -> None:
    main(["run", "plain.toml", "--engine=inprocess", "--out=plain", "--resume", "--set=rounds=6"])

    summary = json.loads(Path("plain/summary.json").read_text("utf-8"))
    assert summary["rounds"] == 6
    assert [restart["round"] for restart in summary["resumed"]] == [4]
    # The total also has the four rounds of the earlier checkpoint.
    update_bytes = summary["traffic"]["per_round"]["up"]["payload"]["median"]
    assert total_bytes(summary)["up"]["payload"] == summary["accepted"] * update_bytes


@pytest.mark.parametrize(
    ("name", "key"), [("async", "devices.max_staleness"), ("private", "privacy")]
)
def test_a_run_with_a_removed_feature_is_not_continued(name: str, key: str) -> None:
    tables = read_saved_tables(Path(name))

    with raises("removed", key):
        report(Path(name), None, replay=True, data=None, as_json=False)
    with raises("removed", key):
        comlad.run("plain.toml", engine="inprocess", out=name, resume=True)

    assert read_saved_tables(Path(name)) == tables


def test_a_study_recomputes_its_earlier_cache() -> None:
    # These results count silent devices as a saving, and do not say whether an attack arrived.
    files = list(Path("study", "runs").glob("*.json"))

    assert [load_result(file) for file in files] == [None, None]


def test_a_study_with_a_removed_feature_keeps_its_earlier_report() -> None:
    report_file = Path("study", "table.md")
    report_file.write_text("the results of both variants")
    axis = {"method": {"synchronous": {}, "asynchronous": {"devices": {"max_staleness": 2}}}}
    study = {"experiment": read_toml(Path("plain.toml")), "axis": axis}

    with raises("removed", "devices.max_staleness"):
        comlad.study(study, seeds=1, out="study", jobs=1)

    assert report_file.read_text() == "the results of both variants"
