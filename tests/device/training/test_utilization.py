"""A device reports its computing time at most once per second, from its second reply on."""

import time

import pytest

from comlad.wire import Utilization, parse_utilization
from comlad_device.training.utilization import UtilizationMeter


def test_reports_fast_rounds_together(monkeypatch: pytest.MonkeyPatch) -> None:
    meter = UtilizationMeter()
    reports = []
    for now, seconds in [(50.0, 9.0), (50.5, 0.25), (51.0, 0.5), (55.0, 1.0)]:
        with monkeypatch.context() as patch:
            patch.setattr(time, "monotonic", lambda now=now: now)
            message = meter.reply_computed(seconds)
        reports.append(parse_utilization(message) if message else None)

    assert reports == [None, None, Utilization(0.75, 1.0), Utilization(1.0, 4.0)]
