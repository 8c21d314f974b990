"""The figures and the LaTeX table with which a study goes into a paper."""

import json
import re
import shutil
import subprocess
from dataclasses import replace
from pathlib import Path

import pytest
from matplotlib.text import Text
from support.expected_errors import raises
from support.study_samples import made_up, result, study_of

from comlad.errors import Notice
from comlad_cli.output.labels import _KNOWN_COMMANDS, _TEXT_COMMANDS, figure_text, latex_text
from comlad_cli.study.report import StudyReport
from comlad_cli.study.run_result import RunResult

RULES = '[axis.rule]\n"mean" = {}\n"median" = {}\n'
ATTACKS = '[axis.threat]\n"ALIE".attack.kind = "alie"\n"IPM".attack.kind = "ipm"\n'
LOADS = '[axis.load]\n"d = 1" = {}\n"d = 2" = { coding.load = 2 }\n'
LABELS = [
    r"LASA ($\lambda=1$)",
    r"$x_\max \le 30%$, $ε^2$, $\text{top-}k$",
    "NNM ∘ CWTM, ε × 2 † ‡",
    "$5 or $6",
    "a lone $",
    r"$\frac{1}$ $a_b_c$ $\unknown$ $a & b$ $x^2'$ $\text{a_b}$ $\mathbb{R}$ $\input{x}$",
    r"[1] {a} } \ ~ ^ _ # & % < > |",
    "* Müller, Erdős, Łódź, 中 😀",
]
DOCUMENT = (
    r"\documentclass{article}\usepackage{booktabs}\begin{document}\input{table}\end{document}"
)


def distinct_run(*labels: object) -> RunResult:
    """A run whose curve depends on its labels."""
    return result(accuracy=[0.1, 0.5 + sum(map(ord, str(labels))) % 97 / 200])


def report_of(directory: Path, tables: str, **keys: object) -> StudyReport:
    return StudyReport(made_up(study_of(directory, tables, **keys), distinct_run))


def axis_of(labels: list[str]) -> str:
    lines = [f"{json.dumps(label, ensure_ascii=False)} = {{}}\n" for label in labels]
    return "[axis.rule]\n" + "".join(lines)


def titles_of(report: StudyReport) -> list[str]:
    return [axes.get_title("left") for axes in report.figure("curves").axes]


@pytest.mark.parametrize(
    ("label", "latex", "in_figure"),
    [
        (r"a_b ($\lambda_1=1$)", r"a\_b ($\lambda_1=1$)", r"a_b ($\lambda_1=1$)"),
        (r"$x_\max$", r"$x_{\max}$", r"$x_{\max}$"),
        ("$5 or $6", r"\$5 or \$6", r"\$5 or \$6"),
        (r"$\oops$", r"\$$\backslash$oops\$", r"\$\oops\$"),
        ("é ∘ 中", r"\'{e} $\circ$ [U+4E2D]", "é ∘ 中"),
    ],
)
def test_keeps_valid_math_and_escapes_the_rest(label: str, latex: str, in_figure: str) -> None:
    assert latex_text(label) == latex
    assert figure_text(label) == in_figure


def test_never_wraps_within_math() -> None:
    assert figure_text("ours with $a + b + c$", width=12) == "ours with\n$a + b + c$"


@pytest.mark.skipif(not shutil.which("pdflatex"), reason="pdflatex is not installed")
def test_the_table_compiles(tmp_path: Path) -> None:
    formulas = [rf"$\{command}{{a}}{{b}}$" for command in sorted(_KNOWN_COMMANDS)]
    labels = [*LABELS, "".join(_TEXT_COMMANDS), " ".join(formulas)]
    marked = replace(distinct_run(), notices=[Notice("attack-did-not-arrive", "")])
    study = study_of(tmp_path, axis_of(labels) + '[table]\nvalue = ["accuracy", "two_way_saving"]')
    report = StudyReport(
        made_up(study, lambda *labels: distinct_run(*labels) if labels[1] else marked)
    )
    (tmp_path / "table.tex").write_text(report.latex(), "ascii")
    (tmp_path / "paper.tex").write_text(DOCUMENT)

    command = ["pdflatex", "-halt-on-error", "-interaction=nonstopmode", "paper.tex"]
    compiled = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)

    assert compiled.returncode == 0, compiled.stdout
    assert "Missing character" not in (tmp_path / "paper.log").read_text("latin-1")


@pytest.mark.long
@pytest.mark.filterwarnings("ignore:Glyph")  # the font lacks Chinese
def test_a_pdf_fits_a_column_and_has_no_title(tmp_path: Path) -> None:
    tables = axis_of(LABELS) + ATTACKS + '[[table]]\n[[table]]\nform = "points"'
    report = report_of(tmp_path, tables, pdf=True, title="The title", engine="processes")

    report.write(tmp_path)

    assert [*report.figures] == ["heatmap", "points-2", "curves", "bytes"]
    for name in report.figures:
        (width,) = re.findall(rb"MediaBox \[ 0 0 ([\d.]+)", (tmp_path / f"{name}.pdf").read_bytes())
        assert float(width) == pytest.approx(3.3 * 72)  # in points
        texts = report.figure(name, for_paper=True).findobj(Text)
        assert "The title" not in [text.get_text() for text in texts]
        assert min(float(text.get_fontsize()) for text in texts if text.get_text()) >= 7


def test_a_table_does_not_regroup_the_curves(tmp_path: Path) -> None:
    tables = ATTACKS + RULES + '[table]\ncolumns = "rule"'

    assert titles_of(report_of(tmp_path, tables)) == ["ALIE", "IPM"]


def test_the_key_panels_groups_the_curves(tmp_path: Path) -> None:
    assert titles_of(report_of(tmp_path, RULES + LOADS, panels="rule")) == ["mean", "median"]
    with raises("unknown-name", "panels"):
        study_of(tmp_path, RULES, panels="rules")


def test_a_second_axis_in_panels_replaces_the_bytes_with_columns(tmp_path: Path) -> None:
    def outcome(rule: str, attack: str, load: str, seed: int) -> RunResult:
        final_loss = {"ALIE": 0.99, "IPM": 0.01}[attack] * {"mean": 1, "median": 0.999}[rule]
        return replace(result(loss=[1.0, final_loss]), uplink=[0, 1000 if "1" in load else 10])

    study = study_of(tmp_path, RULES + ATTACKS + LOADS, panels=["rule", "threat"])

    panels = StudyReport(made_up(study, outcome)).figure("curves").axes

    titles = [axes.get_title("left") for axes in panels]
    assert titles == ["mean, ALIE", "mean, IPM", "median, ALIE", "median, IPM"]
    assert [axes.get_xlabel() for axes in panels[2:]] == ["rounds", "rounds"]
    # On the scale of the second column, the curves of the first would be flat.
    assert [axes.get_ylim()[0] > 0.9 for axes in panels] == [True, False, True, False]


def test_refuses_an_axis_twice_in_panels(tmp_path: Path) -> None:
    with raises("unknown-name", "panels"):
        study_of(tmp_path, RULES + LOADS, panels=["rule", "rule"])


@pytest.mark.parametrize(("size", "panel_count"), [(101, 1), (50, 2)])
def test_omits_the_bytes_if_they_repeat_the_rounds(
    size: int, panel_count: int, tmp_path: Path
) -> None:
    def outcome(rule: str, seed: int) -> RunResult:
        return replace(distinct_run(rule), uplink=[0, size if rule == "mean" else 100])

    figure = StudyReport(made_up(study_of(tmp_path, RULES), outcome)).figure("curves")

    assert len(figure.axes) == panel_count


def test_merges_identical_panels(tmp_path: Path) -> None:
    results = made_up(study_of(tmp_path, RULES + LOADS), lambda rule, *_: distinct_run(rule))

    assert titles_of(StudyReport(results)) == ["d = 1; d = 2"]
