"""The written and printed report of a study."""

import csv
import json
import math
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from support import study_samples
from support.expected_errors import raises
from support.study_samples import AXES, made_up, result, study_of

from comlad.config.overrides import parse_overrides
from comlad.errors import RoundError
from comlad_cli.study import runner
from comlad_cli.study.cells import Cells
from comlad_cli.study.grid import StudyResults
from comlad_cli.study.report import StudyReport
from comlad_cli.study.result_tables import to_latex
from comlad_cli.study.run_result import RunResult

PNG = b"\x89PNG"
CLAIMS = """
import numpy as np
from comlad_cli.study.claims import Claim, Comparison

def claims(results):
    yield Claim("Yes", Comparison("a", np.array([0.5, 0.5])))
    yield Claim("No", Comparison("b", np.array([2.0, 2.0])))
"""


def outcome(rule: str, load: str, seed: int) -> RunResult:
    """Better with the median and with more load; the mean fails with the larger one."""
    if (rule, load) == ("mean", "d = 2"):
        run = result(loss=[9, math.nan], accuracy=[0.1, 0.1])
        return RunResult(run.rounds, run.metrics, run.uplink, run.seconds, failure="It diverged.")
    last = {"mean": 0.5, "median": 0.75}[rule] + seed / 100
    return result(accuracy=[0.1, last], loss=[9, 1 - last])


def written(directory: Path, tables: str = "", **keys: Any) -> tuple[Path, StudyResults]:
    results = made_up(study_of(directory, AXES + tables, **keys), outcome)
    StudyReport(results, "comlad study rules.toml").write(directory / "out")
    return directory / "out", results


@pytest.fixture(scope="module")
def complete(tmp_path_factory: pytest.TempPathFactory) -> tuple[Path, StudyResults]:
    """The files and results of a study that uses every report section; do not modify."""
    directory = tmp_path_factory.mktemp("complete")
    (directory / "own.py").write_text(CLAIMS)
    return written(directory, claims="own.py", title="The title", text="The text.\n")


def read_csv(path: Path) -> list[dict[str, str]]:
    with path.open(encoding="utf-8") as file:
        return list(csv.DictReader(file))


def test_writes_a_table_for_a_page_a_paper_and_a_program(
    complete: tuple[Path, StudyResults],
) -> None:
    out, _ = complete

    # `outcome` adds 0 and 0.01 for the two seeds, which gives 0.005 ± 0.005.
    assert (out / "table.md").read_text("utf-8").splitlines() == [
        "| rule | d = 1 | d = 2 |",
        "| --- | ---: | ---: |",
        "| mean | 0.505 ± 0.005 | failed |",
        "| median | **0.755 ± 0.005** | **0.755 ± 0.005** |",
    ]
    latex = (out / "table.tex").read_text("utf-8")
    assert r"\begin{tabular}{lrr}" in latex
    assert r"median & \textbf{0.755 $\pm$ 0.005} & \textbf{0.755 $\pm$ 0.005} \\" in latex
    rows = read_csv(out / "table.csv")
    assert [(row["rule"], row["load"], row["is_best"]) for row in rows] == [
        ("mean", "d = 1", "False"),
        ("mean", "d = 2", "False"),
        ("median", "d = 1", "True"),
        ("median", "d = 2", "True"),
    ]
    assert float(rows[0]["mean"]) == 0.505


def test_writes_a_row_for_each_run(complete: tuple[Path, StudyResults]) -> None:
    out, _ = complete

    rows = read_csv(out / "results.csv")

    assert [(row["rule"], row["load"], row["seed"]) for row in rows[:3]] == [
        *(("mean", "d = 1", "0"), ("mean", "d = 1", "1"), ("mean", "d = 2", "0"))
    ]
    assert {name: rows[0][name] for name in ("loss", "accuracy", "rounds", "uplink_bytes")} == {
        **{"loss": "0.5", "accuracy": "0.5", "rounds": "1", "uplink_bytes": "100"}
    }
    assert [row["failure"] for row in rows[1:3]] == ["", "It diverged."]


def test_writes_everything_as_json(complete: tuple[Path, StudyResults]) -> None:
    out, results = complete

    found = json.loads((out / "results.json").read_text("utf-8"))
    assert (found["name"], found["title"], found["seeds"]) == ("rules", "The title", [0, 1])
    assert [(c["claim"], c["holds"], c["measured"]) for c in found["claims"]] == [
        ("Yes", True, "a: 0.500 ± 0.000 (2 of 2 seeds)"),
        ("No", False, "b: 2.000 ± 0.000 (0 of 2 seeds)"),
    ]
    assert found["runs"][2]["labels"] == {"rule": "mean", "load": "d = 2"}
    assert found["runs"][2]["metrics"]["loss"] == [9, None]
    short = StudyReport(results).to_json(curves=False)
    assert short["runs"][0]["metrics"] == {"accuracy": [0.5], "loss": [0.5]}


def test_writes_a_page(complete: tuple[Path, StudyResults]) -> None:
    out, _ = complete

    page = (out / "rules.md").read_text("utf-8")
    assert page.startswith("# The title\n\nThe text.\n\n1 of 2 claims hold.\n")
    assert "| No | **no** | b: 2.000 ± 0.000 (0 of 2 seeds) |" in page
    assert (out / "table.md").read_text("utf-8") in page
    assert "Accuracy after 1 rounds: mean ± standard error over 2 seeds." in page
    assert "Failed runs:\n\n- mean, d = 2 (seed 0, 1): It diverged.\n" in page
    assert "`comlad study rules.toml`: 8 runs;" in page  # 4 variants × 2 seeds
    for figure in ("curves.png", "heatmap.png"):
        assert (out / figure).read_bytes().startswith(PNG)
        assert f"({figure})" in page


@pytest.mark.parametrize(
    ("first", "footer"), [({}, "versions unknown"), ({"comlad": "1"}, "comlad 1 or unknown")]
)
def test_does_not_guess_the_versions_of_a_run(
    first: dict[str, str], footer: str, tmp_path: Path
) -> None:
    runs = replace(run := result(loss=[9, 8]), versions=first), run

    page = StudyReport(made_up(study_of(tmp_path), lambda seed: runs[seed])).page()

    assert page.endswith(f"2 runs; {footer}.\n")


def test_refuses_curves_that_runs_do_not_have(tmp_path: Path) -> None:
    with raises("unknown-name", "curves"):
        written(tmp_path, curves=["los"])


@pytest.mark.long
def test_writes_several_tables(tmp_path: Path) -> None:
    tables = '[[table]]\ntitle = "First"\nvalue = ["accuracy", "seconds"]\n'
    tables += '[[table]]\ntitle = "Second"\nform = "heat map"\nat = "bytes"\n'

    out, _ = written(tmp_path, tables, curves=["loss", "accuracy"])

    page = (out / "rules.md").read_text("utf-8")
    assert page.index("**First**") < page.index("| rule | load |") < page.index("**Second**")
    assert "| rule | d = 1 |" not in page  # drawn instead
    assert "(heatmap-2.png)" in page
    assert {path.name for path in out.glob("*.png")} == {
        *("curves.png", "curves-accuracy.png", "heatmap-2.png")
    }


@pytest.mark.long
def test_draws_a_table_as_points(tmp_path: Path) -> None:
    out, _ = written(tmp_path, '[table]\nvalue = ["accuracy", "loss"]\nform = "points"\n', pdf=True)

    assert "(points.png)" in (out / "rules.md").read_text("utf-8")
    assert (out / "points.png").read_bytes().startswith(b"\x89PNG")
    pdf = (out / "points.pdf").read_bytes()
    assert pdf.startswith(b"%PDF")
    assert b"/Type3" not in pdf


@pytest.mark.long
def test_shows_bytes_by_layer_of_device_processes(tmp_path: Path) -> None:
    study = study_of(tmp_path, '[axis.rule]\n"mean" = {}\n"median" = {}\n', engine="processes")
    stopped = replace(result(loss=[9]), failure="no replies in the first round")
    runs = {0: stopped, 1: result(loss=[9, 8, 7])}

    report = StudyReport(
        made_up(study, lambda rule, seed: stopped if rule == "median" else runs[seed])
    )
    report.write(tmp_path / "out")

    # Each round has 50 payload, 100 message and 200 TCP bytes, divided among 10 devices.
    assert "| mean | up | 5.0 | 10.0 | 20.0 |" in report.page()
    assert "| median | up |" not in report.page()
    assert (tmp_path / "out" / "bytes.png").read_bytes().startswith(PNG)


def test_prints_tables_and_claims(
    complete: tuple[Path, StudyResults], capsys: pytest.CaptureFixture[str]
) -> None:
    out, results = complete

    StudyReport(results).print(out)

    lines = [line.strip() for line in capsys.readouterr().out.splitlines()]
    assert any("best 0.755 ± 0.005" in line for line in lines)
    assert lines[lines.index("FAILS  No") + 1 :][:2] == [
        "b: 2.000 ± 0.000 (0 of 2 seeds)",
        "1 of 2 claims hold.",
    ]
    assert lines[-1].startswith(f"results in {out}: ")
    assert "curves.png" in lines[-1]


def test_escapes_names_for_latex(tmp_path: Path) -> None:
    study = study_of(tmp_path, '[axis.rule]\n"30 % & more_, −2^3" = {}\n', seeds=1)

    latex = to_latex(Cells(made_up(study, lambda *_: result(loss=[9, 8])), study.tables[0]))

    assert r"30 \% \& more\_, $-$2\^{}3 & 8 \\" in latex


@pytest.mark.parametrize("closed", [0, 1000])
def test_lists_a_run_whose_metrics_precede_its_end(tmp_path: Path, closed: int) -> None:
    study = study_of(tmp_path, "[axis.x]\na = {}\nb = { rounds = 7 }", seeds=1)
    usual = result(loss=[2.0, 1.0])
    runs: Any = {("a",): [usual], ("b",): [replace(usual, closed=closed)]}

    page = StudyReport(StudyResults(study, runs)).page()

    assert ("- b (seed 0): measured after" in page) == (closed == 1000)


def test_ends_with_an_error_if_every_run_failed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(runner, "worker_processes", study_samples.thread)
    path = study_samples.written(tmp_path)

    with raises("failed", error=RoundError):
        study_samples.run_study(
            path, tmp_path, overrides=parse_overrides(["step.learning_rate=1e200"]), jobs=1
        )

    assert "Failed runs" in (tmp_path / "rules.md").read_text("utf-8")


def test_adds_the_attack_success_rate_to_a_default_table(tmp_path: Path) -> None:
    def attacked(rule: str, load: str, seed: int) -> RunResult:
        success: Any = {"attack_success_rate": [0, 0.9 if rule == "mean" else 0.1]}
        return result(accuracy=[0, 0.8], **(success if load == "d = 1" else {}))

    rows = StudyReport(made_up(study_of(tmp_path, AXES), attacked)).cell_rows()

    best = [row for row in rows if row["value"] == "attack success rate" and row["is_best"]]
    assert [(row["rule"], row["load"], row["mean"]) for row in best] == [("median", "d = 1", 0.1)]


@pytest.mark.usefixtures("no_figures")
def test_marks_only_the_tcp_bytes_of_tunneled_runs(tmp_path: Path) -> None:
    tables = """
    [axis.route]
    "direct" = {}
    "tunnel" = {}
    [[table]]
    value = "uplink_bytes"
    [[table]]
    value = "loss"
    target = 1
    at = "traffic"
    """

    def routed(route: str, seed: int) -> RunResult:
        tunneled = ["b"] if route == "tunnel" else []
        run = replace(result(loss=[2, 1]), traffic=[0, 400])
        return replace(run, hosts={"a": [0], "b": [1]}, tunneled_hosts=tunneled)

    report = StudyReport(made_up(study_of(tmp_path, tables, engine="processes"), routed))

    lines = report.page().splitlines()
    marked = [line.replace(" ", "") for line in lines if "|" in line and "tunneled" in line]
    assert marked == ["|tunnel|400±0B(tunneled)|", "||tunneled||||||"]
    assert report.page().count("bytes omit the overhead of the SSH tunnel to b.") == 2
    assert "4 runs on a, b;" in report.page()
    assert [row["tunneled_hosts"] for row in report.run_rows()] == ["", "", "b", "b"]
