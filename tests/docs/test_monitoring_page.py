"""docs/guides/monitoring.md names the metrics, events and options that exist."""

import re

from support.paths import ROOT
from support.run_events import metric_labels

from comlad_server.records.events.base import Event
from comlad_server.records.events.devices import ProcessEvent

PAGE = (ROOT / "docs/guides/monitoring.md").read_text("utf-8")


def test_has_all_metrics() -> None:
    assert set(re.findall(r"`(comlad_[a-z_]+)`", PAGE)) == metric_labels().keys()


def test_has_all_events() -> None:
    table = PAGE.partition("| Values of `event` |")[2].partition("\n\n")[0]

    rows = [line.split("|")[2] for line in table.splitlines()[2:]]

    events = [*Event.__subclasses__(), *ProcessEvent.__subclasses__()]
    logged = {each.name() for each in events if each.message is not Event.message}
    assert set(re.findall(r"`(\w+)`", "".join(rows))) == {*logged, "round"}
