"""Studies and `comlad bandwidth` with training scripts, whose metrics only a run reveals."""

import csv
import tomllib
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import tomli_w
from support.cluster import summary_in
from support.expected_errors import raises
from support.scripts import training_script
from support.study_samples import made_up, result, thread

import comlad
from comlad.experiment.toml_tables import read_experiment
from comlad_cli import main as cli
from comlad_cli.bandwidth.measurement import bandwidth_study
from comlad_cli.engines import run
from comlad_cli.study.file import read_study
from comlad_cli.study.report import StudyReport
from comlad_cli.study.run_result import RunResult
from comlad_server.records.summary import Summary

SCRIPT: dict[str, Any] = {
    "rounds": 2,
    "preset": "fedavg",
    "devices": {"count": 1, "command": ["python", training_script.__file__]},
    "problem": {"kind": "script", "initial": "initial.safetensors"},
}
RISING = [0.1, 0.6, 0.9]
FALLING = [0.9, 0.6, 0.1]
BYTES = ["uplink bytes", "saving", "two-way saving", "payload bits", "payload bits bound"]
TOTALS = ["seconds", "uplink bytes"]
LINK = "--link=lte"


@pytest.fixture(autouse=True)
def _in_a_project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("comlad_cli.study.report.StudyReport.figures", {})  # drawing is slow
    monkeypatch.setattr("comlad_cli.study.report.StudyReport.page", lambda _: "")
    monkeypatch.setattr("comlad_cli.study.runner.worker_processes", thread)
    comlad.save_initial(training_script.new_model(), "initial.safetensors")


def write(name: str, **tables: Any) -> str:
    Path(f"{name}.toml").write_text(tomli_w.dumps({**SCRIPT, "name": name, **tables}))
    return f"{name}.toml"


def read_cells() -> list[dict[str, str]]:
    with Path("out/table.csv").open(encoding="utf-8") as file:
        return list(csv.DictReader(file))


def compare(
    monkeypatch: pytest.MonkeyPatch,
    metrics_by_method: dict[str, dict[str, Sequence[float]]],
    *options: str,
    **tables: Any,
) -> list[dict[str, str]]:
    """The cells of `comlad bandwidth` if the script of each method reports these curves."""

    def outcome(*labels: Any) -> RunResult:
        *_, method, _seed = labels
        three_points = result(loss=FALLING)
        return replace(three_points, metrics=metrics_by_method[method], traffic=[0, 300, 600])

    monkeypatch.setattr(
        "comlad_cli.bandwidth.measurement.complete_study",
        lambda study, *_: made_up(study, outcome),
    )
    files = [write(method, **tables) for method in metrics_by_method]
    cli.main(["bandwidth", *files, *options, "--out=out"])
    return read_cells()


def test_loopback_counts_the_bytes_of_a_script(monkeypatch: pytest.MonkeyPatch) -> None:
    # tests/integration/examples/test_every_command.py also starts the server and the devices.
    def simulate(*arguments: Any, has_states: bool) -> Summary:
        prepared, directory, settings, watch = arguments
        return run._run_simulated(
            prepared, directory, settings, watch, resumed=None, start_notices=()
        )

    monkeypatch.setattr(run, "_run_networked", simulate)
    monkeypatch.setattr("comlad_cli.bandwidth.measurement._check_methods", lambda *_, **__: None)

    cli.main(["bandwidth", write("script"), "--loopback", "--out=out", "--json"])

    means = {cell["value"]: float(cell["mean"]) for cell in read_cells()}
    assert list(means) == [*BYTES, "site mse"]
    # Nine parameters in float32, and nine buffers and the sample count with 64 bits each.
    assert means["payload bits"] == (32 * 9 + 64 * (9 + 1)) / 9


@pytest.mark.parametrize(
    ("metrics", "options", "values"),
    [
        ({"site_accuracy": RISING}, ["--loopback"], [*BYTES, "site accuracy", "site accuracy"]),
        ({"site_loss": FALLING, "site_accuracy": RISING}, [LINK], ["site accuracy"] * 2),
        ({"site_loss": FALLING}, [LINK, "--target=0.5"], ["site loss"] * 2),
        ({}, [LINK], TOTALS),
    ],
)
def test_bandwidth_shows_the_metrics_that_a_script_reports(
    metrics: dict[str, Sequence[float]],
    options: list[str],
    values: list[str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    cells = compare(monkeypatch, {"script": metrics}, *options)

    assert [cell["value"] for cell in cells] == values


@pytest.mark.parametrize(
    ("metrics", "options"),
    [
        ({"site_loss": FALLING}, ["--accuracy=0.5"]),
        ({"site_loss": RISING}, []),
        ({"site_dice": RISING}, []),
    ],
)
def test_bandwidth_says_why_it_has_no_target(
    metrics: dict[str, Sequence[float]],
    options: list[str],
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    compare(monkeypatch, {"first": metrics, "second": metrics}, LINK, *options)

    output = " ".join(capsys.readouterr().out.split())
    assert "cover the whole run" in output
    assert "A target needs a metric that all runs report" in output


@pytest.mark.parametrize("option", ["--loopback", LINK])
def test_bandwidth_ranks_a_custom_metric_as_the_experiment_says(
    option: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    metrics: Any = {"slow": {"site_dice": [0.1, 0.2, 0.5]}, "fast": {"site_dice": RISING}}

    cells = compare(monkeypatch, metrics, option, evaluation={"maximize": "site_dice"})

    best = [cell for cell in cells if cell["value"] == "site dice" and cell["is_best"] == "True"]
    assert {cell["method"] for cell in best} == {"fast"}


def test_bandwidth_checks_every_method_before_it_trains(capsys: pytest.CaptureFixture[str]) -> None:
    broken = write("broken", problem={"kind": "script", "initial": "missing.safetensors"})

    with pytest.raises(SystemExit):
        cli.main(["bandwidth", write("script"), broken, "--loopback", "--out=out"])

    assert "comlad.save_initial" in capsys.readouterr().err
    assert not Path("out").exists()


def test_bandwidth_starts_from_the_model_of_the_chosen_seed() -> None:
    study = bandwidth_study([Path(write("script", start_from="{seed}.npy"))], seed=3)

    tables = study.run_of(next(study.variants()), *study.seeds)
    assert read_experiment(tables).start_from == str(Path("3.npy").absolute())


@pytest.mark.parametrize("name", ["loss", "accuracy"])
def test_a_study_refuses_a_server_metric_that_scripts_lack(name: str) -> None:
    study = read_study({"experiment": SCRIPT, "table": {"value": name}})
    results = made_up(study, lambda *_: result(site_loss=FALLING))

    with raises("unknown-name", "table.value") as caught:
        StudyReport(results)

    assert 'begins with "site_"' in str(caught.value)


@pytest.mark.long
def test_a_replay_without_a_recorded_command_works_as_its_error_says(
    capsys: pytest.CaptureFixture[str],
) -> None:
    recorded = comlad.run(write("script"), out="out", progress=False).summary
    tables = tomllib.loads(Path("out/resolved.toml").read_text())
    devices = tables["resolved"]["devices"]
    del devices["command"], devices["directory"]  # as comlad-server does
    Path("out/resolved.toml").write_text(tomli_w.dumps(tables))

    with pytest.raises(SystemExit):
        cli.main(["report", "out", "--replay"])
    _, _, fix = capsys.readouterr().err.partition("use comlad ")
    cli.main([*fix.replace("EXPERIMENT", "script").split(), "--out=replayed"])

    assert summary_in(Path("replayed"))["model_sha256"] == recorded["model_sha256"]


@pytest.mark.parametrize(
    ("arguments", "fix"),
    [
        ("check script.toml", "pass an experiment file as --experiment"),
        ("run script.toml --engine=inprocess --per-process=2", "each script is one device"),
    ],
)
def test_refuses_an_argument_that_would_be_misread(
    arguments: str, fix: str, capsys: pytest.CaptureFixture[str]
) -> None:
    write("script")

    with pytest.raises(SystemExit):
        cli.main(arguments.split())

    assert fix in capsys.readouterr().err
