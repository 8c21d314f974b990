"""docs/operations.md names the metrics, events and options that exist."""

import re
from pathlib import Path

from prometheus_client import CollectorRegistry
from run_events import CLAIMED, experiment_of, round_event

from comlad_server import _events
from comlad_server.operations._prometheus import MetricsCollector
from comlad_server.operations._tracker import StatusTracker

PAGE = (Path(__file__).parents[2] / "docs" / "operations.md").read_text("utf-8")


def test_has_all_metrics() -> None:
    tracker = StatusTracker(experiment_of(3))
    tracker.observe(round_event(0, 3, accuracy=0.5, claimed=CLAIMED))
    tracker.observe({"event": "checkpoint", "round": 1, "file": "f", "seconds": 0.1})
    tracker.observe({"event": "certificates", "expires": {"server": 2e9}})
    registry = CollectorRegistry()
    registry.register(MetricsCollector(tracker))

    samples = {sample.name for family in registry.collect() for sample in family.samples}

    assert set(re.findall(r"`(comlad_[a-z_]+)`", PAGE)) == samples


def test_has_all_events() -> None:
    described = re.findall(r"^ {4}([a-z_]+) +[a-z]", str(_events.__doc__), re.MULTILINE)
    table = PAGE.partition("| `event` |")[2].partition("\n\n")[0]

    rows = [line.split("|")[1] for line in table.splitlines()[2:]]

    # The log has a line of its own for a skipped round, and tables.
    assert set(re.findall(r"`(\w+)`", "".join(rows))) == {*described, "skipped", "table"}
