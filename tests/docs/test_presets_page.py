"""The report on the defaults shows its raw results."""

import re
import shutil
import subprocess
import sys
from pathlib import Path

from support.document_text import read_page

STUDY = Path(__file__).parents[2] / "lab/studies/presets"


def test_shows_the_tables_of_the_raw_results(tmp_path: Path) -> None:
    ignored = shutil.ignore_patterns("runs", "tables.md")
    copy = shutil.copytree(STUDY, tmp_path / "presets", ignore=ignored)

    subprocess.run([sys.executable, copy / "report.py"], check=True)

    tables = read_page(copy / "tables.md")
    assert tables == read_page(STUDY / "tables.md")
    overview, candidates, loads, _ = re.findall(r"(?:\|.*\n)+", tables)
    for table in (overview, candidates, loads):
        assert table in read_page(STUDY / "README.md")
