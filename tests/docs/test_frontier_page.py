"""studies/frontier/README.md agrees with the runs of its study."""

import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from support.document_text import read_page
from support.paths import ROOT

STUDY = ROOT / "studies/frontier"


def test_shows_the_main_tables_as_they_were_measured() -> None:
    measured = (STUDY / "tables.md").read_text("utf-8")

    shown = re.findall(r"(?m)(?:^\|.*\n)+", read_page("studies/frontier/README.md"))

    assert shown
    for table in shown:
        assert f"\n\n{table}\n" in measured


@pytest.mark.long
def test_the_tables_follow_from_the_recorded_runs(tmp_path: Path) -> None:
    for name in ("results.csv", "downloads.json"):
        shutil.copy(STUDY / name, tmp_path)

    subprocess.run([sys.executable, STUDY / "report.py", tmp_path], check=True)

    assert (tmp_path / "tables.md").read_bytes() == (STUDY / "tables.md").read_bytes()


@pytest.mark.long
def test_the_study_computes_missing_runs_and_keeps_the_others(tmp_path: Path) -> None:
    lines = (STUDY / "results.csv").read_text("utf-8").splitlines()
    (recorded,) = [line for line in lines if line.startswith("digits,preset,oppose,1000,")]
    lines.remove(recorded)
    file = tmp_path / "results.csv"
    file.write_text("\n".join(lines) + "\n", "utf-8")

    subprocess.run([sys.executable, STUDY / "study.py", "--jobs", "1", "--out", file], check=True)

    *kept, added = file.read_text("utf-8").splitlines()
    assert kept == lines
    # Quantization amplifies the rounding differences between CPUs.
    accuracies = [float(line.split(",")[4]) for line in (added, recorded)]
    assert accuracies[0] == pytest.approx(accuracies[1], abs=0.03)
