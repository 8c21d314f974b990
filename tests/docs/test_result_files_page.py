"""The reference page lists exactly the fields of summary.json and rounds.jsonl."""

import re

import pytest
from msgspec import Struct
from support.paths import ROOT

from comlad_server.records.round_line import RoundLine
from comlad_server.records.summary import Summary


@pytest.mark.parametrize(
    ("file", "record"), [("summary.json", Summary), ("rounds.jsonl", RoundLine)]
)
def test_the_reference_page_lists_every_field(file: str, record: type[Struct]) -> None:
    page = (ROOT / "docs/reference/result-files.md").read_text("utf-8")
    section = page.partition(f"\n## {file}\n")[2].partition("\n#")[0]
    first_cells = re.findall(r"^\| (`.*?) \|", section, re.MULTILINE)

    documented = re.findall(r"`(\w+)`", " ".join(first_cells))

    assert sorted(documented) == sorted(record.__struct_fields__)
