"""Whole tables, captions and CSV rows of a study, from synthetic results."""

import math
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from support.study_samples import figures, made_up, result, results_of, study_of

from comlad.errors import ConfigError, Notice
from comlad_cli.output.tables import Table
from comlad_cli.study.cells import Cells
from comlad_cli.study.claims import Claim, Comparison
from comlad_cli.study.file import read_study
from comlad_cli.study.grid import StudyResults
from comlad_cli.study.options import TableOptions
from comlad_cli.study.result_tables import (
    caption,
    cell_rows,
    claims_table,
    measured,
    parts_table,
    results_rows,
    study_table,
    to_latex,
    traffic_table,
    tuning_table,
    value_name,
)
from comlad_cli.study.run_result import RunResult
from comlad_cli.study.tuning import Choices
from comlad_server.ledger.figures import Figure

RUN = result(accuracy=[0.1, 0.5, 0.9], loss=[9, 5, 1])
FAILED = RunResult(failure="it diverged")
LOST = [Notice("attack-did-not-arrive", "")]
LOST_NOTE = "Attack lost: the attack's updates did not all arrive."
TRAFFIC_CAPTION = (
    "Bytes per round and device: the median of the devices, without configured attackers and "
    "failed runs."
)


def with_losses(*losses: float, **fields: Any) -> list[RunResult]:
    """One run for each final loss."""
    return [replace(result(loss=[9, loss]), **fields) for loss in losses]


def starred(text: str) -> str:
    return f"*{text}"


class TestStudyTable:
    @pytest.fixture
    def cells(self) -> Cells:
        # "tied" differs from "best" by 0.2 ± 0.49, and "worse" by exactly 2 in every seed.
        results = results_of(
            best=with_losses(1, 2, 3, 4, 5),
            tied=with_losses(2, 1, 4, 3, 6),
            worse=with_losses(3, 4, 5, 6, 7, notices=LOST),
        )
        return Cells(results, TableOptions())

    def test_has_the_marks_after_a_number(self, cells: Cells) -> None:
        # The sample variances are 2.5 and 3.7, so the errors are √(2.5 / 5) and √(3.7 / 5).
        rows = [
            ["best", "*3.00 ± 0.71"],
            ["tied", "3.20 ± 0.86 (tied)"],
            ["worse", "5.00 ± 0.71 (attack lost)"],
        ]

        assert study_table(cells, starred) == Table(["rule", "loss"], rows, text_columns=1)

    def test_has_the_marks_before_a_number_in_a_terminal(self, cells: Cells) -> None:
        table = study_table(cells, starred, for_terminal=True)

        texts = [text for _, text in table.rows]
        assert texts == ["*3.00 ± 0.71", "tied 3.20 ± 0.86", "attack lost\n5.00 ± 0.71"]

    def test_explains_its_marks_in_the_caption(self, cells: Cells) -> None:
        numbers = "Loss after 1 rounds: mean ± standard error over 5 seeds."
        tied = "Tied: not significantly different from the best (paired t-test, p ≥ 0.05)."

        assert caption(cells) == f"{numbers} Bold: best in its column. {tied} {LOST_NOTE}"
        assert caption(cells, has_bold=False) == f"{numbers} {tied} {LOST_NOTE}"
        assert measured(cells, with_error=False) == "Loss after 1 rounds: mean over 5 seeds."

    def test_is_complete_in_latex(self, cells: Cells) -> None:
        assert to_latex(cells).splitlines() == [
            r"\begin{tabular}{lr}",
            r"\toprule",
            r"rule & loss \\",
            r"\midrule",
            r"best & \textbf{3.00 $\pm$ 0.71} \\",
            r"tied & 3.20 $\pm$ 0.86 (tied) \\",
            r"worse & 5.00 $\pm$ 0.71 (attack lost) \\",
            r"\bottomrule",
            rf"\multicolumn{{2}}{{l}}{{\footnotesize {LOST_NOTE}}} \\",
            r"\end{tabular}",
        ]

    def test_has_a_csv_row_for_each_cell(self, cells: Cells) -> None:
        *_, worse = cell_rows(cells)

        assert worse == {
            "rule": "worse",
            "value": "loss",
            "mean": 5,
            "standard_error": pytest.approx(math.sqrt(2.5 / 5)),
            "standard_deviation": pytest.approx(math.sqrt(2.5)),
            "seeds": 5,
            "is_best": False,
            "is_within_noise": False,
            "worst": "",
            "failed_runs": 0,
            "remark": LOST_NOTE,
        }


def test_only_the_name_of_a_function_is_cut_at_a_colon() -> None:
    assert value_name("./own.py:final_gap") == "final gap"
    assert value_name("site_recall: class 1") == "site recall: class 1"


def test_latex_does_not_take_a_label_for_the_argument_of_a_line_break() -> None:
    cells = Cells(results_of(**{"[1]": with_losses(2)}), TableOptions())

    assert r"{}[1] & 2 \\" in to_latex(cells).splitlines()


@pytest.mark.parametrize(
    ("options", "headings"),
    [
        ({"value": ("two_way_saving", "tcp_bytes")}, ["two-way saving", "TCP bytes"]),
        ({"at": "seconds"}, ["accuracy"]),
        ({"target": 0.5}, ["accuracy"]),
        (
            {"value": ("accuracy", "saving"), "target": 0.5, "at": "seconds"},
            ["seconds to accuracy", "saving"],
        ),
    ],
)
def test_the_headings_name_the_values(options: dict[str, Any], headings: list[str]) -> None:
    cells = Cells(results_of(a=[RUN]), TableOptions(**options))

    assert study_table(cells).columns == ["rule", *headings]


@pytest.mark.parametrize(
    ("options", "columns", "text_columns"),
    [
        ({}, ["rule", "ALIE_1", "IPM"], 1),
        ({"rows": "rule"}, ["rule", "ALIE_1", "IPM"], 1),
        ({"columns": "rule"}, ["attack", "a"], 1),
        ({"value": ("loss", "accuracy")}, ["rule", "attack", "loss", "accuracy"], 2),
        ({"mean": "rule", "worst": "attack"}, ["accuracy"], 1),
    ],
)
def test_the_labels_of_a_row_are_text_columns(
    options: dict[str, Any], columns: list[str], text_columns: int
) -> None:
    study = read_study({"axis": {"rule": {"a": {}}, "attack": {"ALIE_1": {}, "IPM": {}}}})
    results = StudyResults(study, {("a", "ALIE_1"): [RUN], ("a", "IPM"): [RUN]})

    table = study_table(Cells(results, TableOptions(**options)))

    assert (table.columns, table.text_columns) == (columns, text_columns)


class TestCaption:
    # Each of the two rounds of RUN takes 100 bytes of uplink, 400 bytes in total, and 0.5 s.
    @pytest.mark.parametrize(
        ("options", "quantity"),
        [
            ({}, "Accuracy after 2 rounds"),
            ({"at": "rounds"}, "Accuracy after 2 rounds"),
            ({"at": "bytes"}, "Accuracy after 200 B of uplink traffic"),
            ({"at": "seconds"}, "Accuracy after 1 seconds"),
            ({"last": 0.25}, "Accuracy, mean over the last 25% of each run's rounds"),
            ({"mean": "rule"}, "Accuracy after 2 rounds, mean over rule"),
            ({"worst": "rule"}, "Accuracy after 2 rounds, for the worst rule"),
            (
                {"value": ("loss", "accuracy"), "percent": True},
                "Loss and accuracy in % after 2 rounds",
            ),
            ({"target": 0.5}, "Uplink bytes until the accuracy reaches and keeps 0.5"),
            (
                {"target": -0.1, "relative_to": "a", "at": "rounds"},
                'Rounds until the accuracy reaches and keeps the final value of "a" -0.1',
            ),
        ],
    )
    def test_of_one_row_only_describes_the_numbers(
        self, options: dict[str, Any], quantity: str
    ) -> None:
        cells = Cells(results_of(a=[RUN] * 5), TableOptions(**options))

        assert caption(cells) == f"{quantity}: mean ± standard error over 5 seeds."

    @pytest.mark.parametrize(
        ("options", "quantity"),
        [
            ({}, "Loss after 0 rounds"),
            ({"value": "seconds"}, "Seconds after 0 rounds"),
            ({"at": "traffic"}, "Loss after 0 B of traffic in both directions"),
            ({"target": 1.0}, "Uplink bytes until the loss reaches and keeps 1"),
        ],
    )
    def test_of_failed_runs_has_no_notes(self, options: dict[str, Any], quantity: str) -> None:
        cells = Cells(results_of(a=[FAILED], b=[FAILED]), TableOptions(**options))

        assert caption(cells, has_bold=False) == f"{quantity}: a single seed."

    def test_names_the_layer_of_the_only_finished_run(self) -> None:
        cells = Cells(results_of(a=[FAILED, RUN]), TableOptions(at="traffic"))

        assert "The traffic is that of the tcp layer." in caption(cells)

    @pytest.mark.parametrize(
        ("values", "quantity"),
        [
            ('["own.py:fit"]', "R² of a line"),
            ('["own.py:final_gap", "loss"]', "Final gap and loss after 2 rounds"),
        ],
    )
    def test_describes_a_function_by_its_docstring_or_its_name(
        self, values: str, quantity: str, tmp_path: Path
    ) -> None:
        functions = 'def fit(run): "r² of a line."; return 1\ndef final_gap(run): return 2\n'
        (tmp_path / "own.py").write_text(functions, "utf-8")
        study = study_of(tmp_path, f"[table]\nvalue = {values}", seeds=1)

        cells = Cells(made_up(study, lambda _: RUN), study.tables[0])

        assert caption(cells) == f"{quantity}: a single seed."

    @pytest.mark.parametrize(
        ("fields", "options", "notes"),
        [
            ({}, {}, ""),
            (
                {},
                {"value": ("loss", "seconds")},
                " A measured time is marked only if it wins significantly over several seeds.",
            ),
            ({"is_simulated": True}, {"value": "seconds"}, " Seconds are simulated."),
            ({"is_simulated": True}, {}, ""),
            ({"metrics": {"accuracy": [0, 0, math.nan]}}, {}, " –: no value."),
            ({"metrics": {"accuracy": [0, 0, 0]}}, {"target": 0.5}, " –: not reached."),
            ({"failure": "it diverged"}, {}, ""),
            ({"bits": (32, 32)}, {"at": "bytes"}, ""),
            ({"bits": (64, 64)}, {}, ""),
            (
                {"bits": (64, 64)},
                {"at": "bytes"},
                " Dense float64 vectors are twice as large as float32, the usual baseline.",
            ),
            ({"tunneled_hosts": ["b"]}, {}, ""),
            (
                {"tunneled_hosts": ["b", "c"]},
                {"value": "tcp_bytes"},
                " Tunneled: the bytes omit the overhead of the SSH tunnel to b, c."
                " TCP bytes: per round and device, in both directions together.",
            ),
            (
                {"tunneled_hosts": ["b"]},
                {"at": "traffic"},
                " Tunneled: the bytes omit the overhead of the SSH tunnel to b."
                " The traffic is that of the tcp layer."
                " It includes the first model, and the rest of the setup if TCP was measured.",
            ),
        ],
    )
    def test_has_only_the_notes_that_apply(
        self, fields: dict[str, Any], options: dict[str, Any], notes: str
    ) -> None:
        usual = replace(RUN, is_simulated=fields.get("is_simulated", False))
        cells = Cells(results_of(a=[usual], b=[replace(RUN, **fields)]), TableOptions(**options))

        _, _, found = caption(cells, has_bold=False).partition(": a single seed.")

        assert found == notes

    @pytest.mark.parametrize(
        ("flags", "caveat"),
        [
            ({}, ""),
            (
                {"is_estimate": True},
                " Where devices share a download, each is estimated to get an equal part.",
            ),
            (
                {"includes_setup": True},
                " Some runs are too short to separate the first model from the bytes per round.",
            ),
        ],
    )
    def test_of_payloads_says_if_any_is_inexact(self, flags: dict[str, Any], caveat: str) -> None:
        down = {"payload": Figure(5, 5, 5, **flags)}
        results = results_of(a=[replace(RUN, round_bytes={**RUN.round_bytes, "down": down})])

        of_bytes = caption(Cells(results, TableOptions("bytes_down")))
        of_loss = caption(Cells(results, TableOptions("loss")))

        assert of_bytes.endswith(f"payload per round and device.{caveat}")
        assert of_loss.endswith("a single seed.")


@pytest.mark.parametrize(
    ("metric", "expected", "described"),
    [
        ("accuracy", ["2", "0.250", "*0.500", "0.125 (attack lost)"], "largest"),
        ("loss", ["3 (end of the grid)", "0.2500", "0.5000", "*0.1250 (attack lost)"], "smallest"),
    ],
)
def test_the_tuning_table_has_the_score_of_each_label(
    metric: str, expected: list[str], described: str
) -> None:
    lengths = {label: {"rounds": int(label)} for label in ("1", "2", "3")}
    axes = {"rule": {"a": {}}, "length": lengths}
    study = read_study({"seeds": 2, "axis": axes, "tune": {"axis": "length"}})

    def outcome(_rule: str, length: str, _seed: int) -> RunResult:
        score = {"1": 0.25, "2": 0.5, "3": 0.125}[length]
        return replace(result(10, **{metric: [0, score]}), notices=LOST if length == "3" else [])

    table, text = tuning_table(Choices(made_up(study, outcome)), starred)

    assert table == Table(["rule", "chosen", "1", "2", "3"], [["a", *expected]], text_columns=2)
    assert text == (
        f"Tuning of length. {metric.capitalize()} after 1 rounds: mean over seeds 0, 1. "
        f"The {described} value is chosen. {LOST_NOTE}"
    )


@pytest.mark.parametrize("value", ["accuracy", ["accuracy", "loss"]])
def test_tuning_shows_only_the_first_value_of_a_table(value: object) -> None:
    axes: dict[str, Any] = {"rate": {"low": {}, "high": {}}}
    tables = {"tune": {"axis": "rate"}, "table": {"value": value}}
    study = read_study({"seeds": 1, "axis": axes, **tables})
    grid = made_up(study, lambda rate, _: RUN if rate == "low" else FAILED)

    table, text = tuning_table(Choices(grid), starred)

    assert table.rows == [["low", "*0.900", "failed"]]
    assert text == (
        "Tuning of rate. Accuracy after 2 rounds: mean over seeds 0. The largest value is chosen."
    )


class TestTrafficTable:
    def test_has_only_the_layers_that_were_counted(self) -> None:
        up = figures(payload=99.94, message=99.95)
        down = figures(payload=4, message=1234)
        run = replace(
            RUN, bytes={"up": {"payload": 1, "message": 1}}, round_bytes={"up": up, "down": down}
        )

        table, text = traffic_table(results_of(a=[run]))

        rows = [["a", "up", "99.9", "100"], ["", "down", "4.0", "1,234"]]
        assert table == Table(["rule", "", "payload", "message"], rows, text_columns=2)
        assert text == TRAFFIC_CAPTION

    def test_remarks_on_a_flaw_of_any_seed(self) -> None:
        flawed = replace(RUN, absences="device 3", tunneled_hosts=["b"])
        without_tcp = replace(RUN, round_bytes={"up": figures(payload=7, message=20)})
        results = results_of(a=[RUN, flawed, FAILED], b=[FAILED] * 3, c=[RUN, RUN, without_tcp])

        table, text = traffic_table(results)

        # RUN has 5, 10 and 20 bytes. A layer that one seed lacks has no mean.
        assert table.rows == [
            ["a", "up", "5.0", "10.0", "20.0", "", "–"],
            ["", "down", "5.0", "10.0", "20.0", "", "–"],
            ["", "1 of 3 failed, replies missing, tunneled", "", "", "", "", ""],
            ["b", "failed", "–", "–", "–", "–", "–"],
            ["c", "up", "5.7", "13.3", "–", "", "–"],
            ["", "down", "–", "–", "–", "", "–"],
        ]
        assert text == (
            f"{TRAFFIC_CAPTION} Range: their lowest and highest tcp bytes. "
            "Setup: one-time TCP traffic per device, such as the dataset and the first model. "
            "Tunneled: the bytes omit the overhead of the SSH tunnel to b. "
            "Replies missing: honest devices have missed rounds."
        )


def test_the_parts_of_a_round_are_averaged_over_the_seeds() -> None:
    parts = ["download", "computation", "upload", "latency", "stalls", "server", "other"]

    def timed(factor: int, utilization: float | None = None) -> RunResult:
        """The parts take 10, 20, …, 70 ms times the factor, and a round 280 ms times the factor."""
        seconds = {part: factor * number / 100 for number, part in enumerate(parts, start=1)}
        curve = [0, 0.1, 2 * factor * 0.28]
        return replace(RUN, seconds=curve, round_seconds=seconds, utilization=utilization)

    results = results_of(
        busy=[timed(1, utilization=0.2), timed(3, utilization=0.4)],
        silent=[timed(1), timed(1)],
        untimed=[timed(1), RUN],
        failed=[timed(1), replace(timed(1), failure="it diverged")],
    )

    table, _ = parts_table(results)

    rows = [
        ["busy", "560", "20", "40", "60", "80", "100", "120", "140", "30%"],
        ["silent", "280", "10", "20", "30", "40", "50", "60", "70", "–"],
        ["failed", "1 of 2 failed", *["–"] * 8],
    ]
    assert table == Table(["rule", "round", *parts, "busy"], rows, text_columns=1)


def test_the_claims_table_qualifies_each_verdict() -> None:
    clear = Claim("Clear", Comparison("a", np.array([0.4, 0.6])))
    clear.earlier = {10: False, 20: True}
    close = Claim("Close", Comparison("b", np.array([0.9, 1.3])))
    close.earlier = {10: True, 20: False}
    close.uses_flawed_runs = True

    table = claims_table([clear, close])

    assert table.columns == ["claim", "holds", "measured", "after 10", "after 20"]
    assert table.rows == [
        ["Clear", "yes", "a: 0.50 ± 0.10 (2 of 2 seeds)", "no", "yes"],
        [
            "Close",
            "**no**, within error (uses failed or marked runs)",
            "b: 1.10 ± 0.20 (1 of 2 seeds)",
            "yes",
            "no",
        ],
    ]
    assert claims_table([clear]).rows == table.rows[:1]


class TestResultsRows:
    def test_describe_each_run(self) -> None:
        remote = replace(RUN, is_simulated=True, absences="device 3", tunneled_hosts=["b", "c"])
        names = ["rule", "seed", "rounds", "failure", "clock", "tunneled_hosts", "absences"]

        rows = results_rows(results_of(a=[remote, FAILED]))

        assert [[row[name] for name in names] for row in rows] == [
            ["a", 0, 2, "", "simulated", "b c", "device 3"],
            ["a", 1, 0, "it diverged", "measured", "", ""],
        ]

    def test_have_no_column_for_a_flaw_that_no_run_has(self) -> None:
        (row,) = results_rows(results_of(a=[RUN]))

        assert row.keys().isdisjoint({"tunneled_hosts", "absences"})


@pytest.mark.parametrize(
    ("options", "requirement"),
    [
        (TableOptions(value=("accuracy", "loss"), target=0.5), "only one metric"),
        (TableOptions(value=("loss", "uplink_bytes"), last=0.5), "only metrics"),
    ],
    ids=["target", "last"],
)
def test_refuses_a_column_that_the_caption_would_misdescribe(
    options: TableOptions, requirement: str
) -> None:
    with pytest.raises(ConfigError, match=requirement):
        Cells(results_of(a=[RUN]), options)


def test_the_exports_explain_a_tunnel() -> None:
    tunneled = replace(RUN, tunneled_hosts=["b"])
    cells = Cells(results_of(a=[tunneled]), TableOptions(value="tcp_bytes"))
    note = "Tunneled: the bytes omit the overhead of the SSH tunnel to b."

    assert note in to_latex(cells)
    assert [row["remark"] for row in cell_rows(cells)] == [note]


def test_tuning_marks_a_score_from_before_the_attack() -> None:
    axes: dict[str, Any] = {"length": {"short": {}, "long": {}}}
    tables = {"tune": {"axis": "length"}, "table": {"value": "accuracy", "at": "rounds"}}
    study = read_study({"seeds": 1, "axis": axes, **tables})
    # The short run limits the common budget to one round, and the attack starts in round 1.
    runs = {"short": result(accuracy=[0.1, 0.2]), "long": replace(RUN, attack_start=1)}

    table, text = tuning_table(Choices(made_up(study, lambda length, _: runs[length])), starred)

    assert table.rows[0][-1] == "*0.500 (attack idle)"
    assert text.endswith("Attack idle: the attack had sent no harmful update.")
