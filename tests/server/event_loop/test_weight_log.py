"""The log of changed sample counts and unsafe weights."""

from collections.abc import Iterable

from support.coordinator_driver import Driver

from comlad.algorithms.aggregation import Aggregation
from comlad_server.coordinator import events
from comlad_server.event_loop._weight_log import WeightLog
from comlad_server.events import Event
from comlad_server.events.devices import SampleCountChanged
from comlad_server.events.training import WarningIssued
from comlad_server.records.notices import RunNotices


def logged(counts_of_device_4: Iterable[int]) -> list[Event]:
    """The events of a run in which one device claims these counts in consecutive rounds."""
    driver = Driver(is_weighted=True, tolerate=1)
    log: list[Event] = []
    notices = RunNotices(lambda notice: log.append(WarningIssued(notice)))
    weight_log = WeightLog(
        driver.coordinator, Aggregation.from_table({"kind": "median"}), log.append, notices
    )
    for count in counts_of_device_4:
        driver.handle(events.Claimed({0: 100, 1: 100, 2: 100, 3: 100, 4: count}))
        weight_log.review()
    return log


def test_names_a_new_count_and_the_cap_that_it_reaches() -> None:
    change, warning = logged([10, 10, 9000, 9000])

    assert change == SampleCountChanged(device=4, samples=9000, before=10)
    assert isinstance(warning, WarningIssued)
    assert (warning.notice.code, warning.notice.devices) == ("weight-capped", (4,))
    assert "9,000 samples" in warning.notice.text


def test_a_count_that_changes_in_every_round_does_not_flood_the_log() -> None:
    counts = [10**6 + round if round % 2 else 1 + round for round in range(200)]

    assert logged(counts) == logged(counts[:10])
