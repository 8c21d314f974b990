"""The report on the defaults shows its raw results."""

import re
import runpy
import sys

import pytest
from support.document_text import read_page
from support.paths import ROOT

STUDY = ROOT / "studies/robustness"


def test_shows_the_tables_of_the_raw_results(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.syspath_prepend(STUDY)
    for file in STUDY.glob("*.py"):  # other tests have modules with the same names
        monkeypatch.delitem(sys.modules, file.stem, raising=False)

    try:
        tables = runpy.run_path(str(STUDY / "report.py"))["text"]()
    finally:
        for file in STUDY.glob("*.py"):
            sys.modules.pop(file.stem, None)

    assert tables == read_page(STUDY / "tables.md")
    *summaries, _, _ = re.findall(r"(?:\|.*\n)+", tables)
    for table in summaries:
        assert table in read_page(STUDY / "README.md")
