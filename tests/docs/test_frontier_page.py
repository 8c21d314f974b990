"""docs/results/frontier.md agrees with the runs of its study."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from support.document_text import read_page

STUDY = Path(__file__).parents[2] / "lab/studies/frontier"


def rows_of(section: str) -> list[list[str]]:
    """The cells of each row in a section of tables.md, without the header."""
    text = (STUDY / "tables.md").read_text("utf-8")
    body = text.partition(f"## {section}\n")[2].partition("\n## ")[0]
    lines = [line for line in body.splitlines() if line.startswith("|")]
    return [line.strip("| ").split(" | ") for line in lines[2:]]


def test_shows_every_target_as_it_was_measured() -> None:
    rows = rows_of("Targets")

    assert rows
    for *cells, _is_met in rows:
        assert f"| {' | '.join(cells)} |" in read_page("docs/results/frontier.md")


@pytest.mark.parametrize("task", ["Digits, softmax regression", "Fashion-MNIST, MLP"])
def test_quotes_the_accuracy_of_every_method(task: str) -> None:
    accuracies = [row[1].partition(" ±")[0] for row in rows_of(task)]

    assert accuracies
    for accuracy in accuracies:
        assert accuracy in read_page("docs/results/frontier.md")


@pytest.mark.long
def test_the_tables_follow_from_the_recorded_runs(tmp_path: Path) -> None:
    for name in ("results.csv", "link.csv"):
        shutil.copy(STUDY / name, tmp_path)

    subprocess.run([sys.executable, STUDY / "report.py", tmp_path], check=True)

    assert (tmp_path / "tables.md").read_bytes() == (STUDY / "tables.md").read_bytes()


@pytest.mark.long
def test_the_study_computes_missing_runs_and_keeps_the_others(tmp_path: Path) -> None:
    lines = (STUDY / "results.csv").read_text("utf-8").splitlines()
    (recorded,) = [line for line in lines if line.startswith("digits,low-bandwidth,oppose,0,")]
    lines.remove(recorded)
    file = tmp_path / "results.csv"
    file.write_text("\n".join(lines) + "\n", "utf-8")

    subprocess.run([sys.executable, STUDY / "study.py", "--jobs", "1", "--out", file], check=True)

    *kept, added = file.read_text("utf-8").splitlines()
    assert kept == lines
    # Quantization amplifies the rounding differences between CPUs.
    accuracies = [float(line.split(",")[4]) for line in (added, recorded)]
    assert accuracies[0] == pytest.approx(accuracies[1], abs=0.03)
