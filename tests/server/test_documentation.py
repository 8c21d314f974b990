"""docs/operations.md names the metrics, events and options that exist."""

import re
from pathlib import Path

from run_events import metric_labels

from comlad_server import _events

PAGE = (Path(__file__).parents[2] / "docs" / "operations.md").read_text("utf-8")


def test_has_all_metrics() -> None:
    assert set(re.findall(r"`(comlad_[a-z_]+)`", PAGE)) == metric_labels().keys()


def test_has_all_events() -> None:
    described = re.findall(r"^ {4}([a-z_]+) +[a-z]", str(_events.__doc__), re.MULTILINE)
    table = PAGE.partition("| `event` |")[2].partition("\n\n")[0]

    rows = [line.split("|")[1] for line in table.splitlines()[2:]]

    # The log has a line of its own for a skipped round, and tables.
    assert set(re.findall(r"`(\w+)`", "".join(rows))) == {*described, "skipped", "table"}
