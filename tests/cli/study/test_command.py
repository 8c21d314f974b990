"""The options of `comlad study`."""

import json
from pathlib import Path

import pytest
from support.study_samples import AXES, thread, written

from comlad_cli.main import main
from comlad_cli.study import runner
from comlad_cli.study.report import StudyReport


@pytest.fixture
def one_process(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(runner, "worker_processes", thread)


@pytest.mark.long
@pytest.mark.usefixtures("one_process")
def test_changes_experiment_and_seeds(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    out = tmp_path / "out"

    words = ["--set", "rounds=2", "--seeds", "1", "--jobs", "1", "--json"]
    main(["study", str(written(tmp_path, AXES)), "--out", str(out), *words])

    found = json.loads(capsys.readouterr().out)
    # AXES has 2 rules × 2 loads.
    assert [(run["rounds"], run["seed"]) for run in found["runs"]] == [([2], 0)] * 4
    assert "`comlad study rules.toml --set rounds=2 --seeds 1`:" in (out / "rules.md").read_text()


@pytest.mark.long
@pytest.mark.usefixtures("one_process")
def test_reports_the_versions_that_computed_the_runs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(StudyReport, "figures", {})
    out = tmp_path / "out"
    command = ["study", str(written(tmp_path, "")), "--out", str(out), "--jobs", "1"]

    for build, seeds in (("first", "1"), ("second", "2"), ("reporter", "2")):
        monkeypatch.setattr("comlad_server.storage.result_files.describe_build", build.lower)
        main([*command, "--seeds", seeds])

    assert (out / "rules.md").read_text().endswith(", build first or second.\n")
    assert json.loads((out / "results.json").read_text())["versions"]["build"] == "first or second"


@pytest.mark.integration
@pytest.mark.long
def test_measures_device_processes(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    words = ["--engine", "processes", "--seeds", "1", "--out", str(tmp_path / "out")]
    words += ["--set", "devices.count=3"]
    main(["study", str(written(tmp_path)), *words])

    assert "Bytes per round and device: the median" in capsys.readouterr().out


@pytest.mark.usefixtures("one_process")
@pytest.mark.long
def test_gives_each_of_several_studies_a_directory(tmp_path: Path) -> None:
    files = [written(tmp_path, name=name) for name in ("a", "b")]

    main(["study", *map(str, files), "--out", str(tmp_path / "out"), "--dry-run"])
    main(["study", *map(str, files), "--out", str(tmp_path / "out")])

    assert (tmp_path / "out" / "a" / "a.md").exists()
    assert (tmp_path / "out" / "b" / "b.md").exists()


@pytest.mark.long
def test_finds_the_studies_that_come_with_comlad(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)

    main(["study", "fig5.toml", "--dry-run"])

    assert "σ_H = 0.1, LAD-CWTM-NNM, seed 104" in capsys.readouterr().out
    written(tmp_path, name="fig5")
    main(["study", "fig5.toml", "--dry-run"])
    assert "LAD" not in capsys.readouterr().out


def test_refuses_a_change_that_the_axes_undo(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    axis = '[axis.rule]\n"median" = { aggregator = { kind = "median" } }\n'

    with pytest.raises(SystemExit):
        main(["study", str(written(tmp_path, axis)), "--set", "aggregator.trim=2"])

    assert "--set aggregator.trim=2" in capsys.readouterr().err


def test_refuses_no_seeds(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as caught:
        main(["study", str(written(tmp_path)), "--seeds", "0"])

    assert caught.value.code == 2
    assert capsys.readouterr().err.startswith("comlad: --seeds ")


@pytest.mark.long
@pytest.mark.usefixtures("one_process")
def test_restores_a_replaced_report_from_its_runs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(StudyReport, "figures", {})
    out = tmp_path / "out"
    command = ["study", str(written(tmp_path)), "--out", str(out), "--jobs", "1"]
    main([*command, "--seeds", "1"])
    main(command)
    main(command)
    complete = (out / "results.json").read_text()

    main([*command, "--seeds", "1", "--set", "rounds=1"])
    assert (out / "results.json").read_text() != complete

    monkeypatch.setattr(runner, "worker_processes", None)  # computing a run would fail
    main(command)
    assert (out / "results.json").read_text() == complete
