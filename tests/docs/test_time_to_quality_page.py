"""studies/time-to-quality/README.md agrees with the runs of its study."""

import re
import runpy
from pathlib import Path

import pytest
from support.document_text import read_page
from support.paths import ROOT

STUDY = ROOT / "studies/time-to-quality"


def test_the_tables_follow_from_the_recorded_runs() -> None:
    report = runpy.run_path(str(STUDY / "report.py"))
    tables = report["tables"](report["Results"](STUDY / "results.csv"))

    shown = re.findall(r"(?m)(?:^\|.*\n)+", read_page("studies/time-to-quality/README.md"))

    alarm_attacks = (STUDY / "alarm_attacks.txt").read_text("utf-8")
    assert shown == [tables["Speed-up"], tables["Ten devices"], alarm_attacks]


def test_interpolates_the_time_of_one_machine_geometrically(tmp_path: Path) -> None:
    """A loss halfway between those after 10 s and 40 s takes 20 s."""
    file = tmp_path / "results.csv"
    file.write_text(
        "size,method,attack,loss,simulated_seconds\n"
        "one machine,short,none,3,10\n"
        "one machine,long,none,1,40\n"
        "full,audits,none,2,5\n",
        "utf-8",
    )

    results = runpy.run_path(str(STUDY / "report.py"))["Results"](file)

    assert results.speed_ups("audits", "none") == pytest.approx([4])


def test_quotes_the_untimed_runs() -> None:
    results = runpy.run_path(str(STUDY / "report.py"))["Results"](STUDY / "results.csv")
    losses = {row["method"]: float(row["loss"]) for row in results.rows if row["size"] == "untimed"}

    page = read_page(STUDY / "README.md")

    assert f"The test loss is {losses['default']:.3f}," in page
    assert f"Phocas reaches {losses['ARC + Phocas']:.3f}." in page
    assert f"or {losses['ARC + NNM + trimmed mean']:.3f} after ARC" in page
