"""The log of changed sample counts and unsafe weights."""

from collections.abc import Iterable
from dataclasses import replace
from unittest.mock import Mock

from support.coordinator_driver import Driver
from support.run_events import experiment_of

from comlad.algorithms.aggregation import Aggregation
from comlad_server.monitoring.advice.during import RunAdvisor
from comlad_server.network.connections.device_claims import ClaimStore
from comlad_server.records.events.base import Event, fan_out
from comlad_server.records.events.devices import SampleCountChanged
from comlad_server.records.events.training import WarningIssued
from comlad_server.records.notices import RunNotices


def logged(counts_of_device_4: Iterable[int]) -> list[Event]:
    """The events of a run in which one device claims these counts in consecutive rounds."""
    driver = Driver(is_weighted=True, tolerate=1)
    log: list[Event] = []
    notices = RunNotices(lambda notice: log.append(WarningIssued(notice)))
    experiment = replace(experiment_of(5), aggregator=Aggregation.from_table({"kind": "median"}))
    advisor = RunAdvisor(experiment, notices)
    observe = fan_out([log.append, advisor.observe])
    claims = ClaimStore(driver.coordinator, Mock(), observe, attackers=frozenset())
    for count in counts_of_device_4:
        claims.samples = {0: 100, 1: 100, 2: 100, 3: 100, 4: count}
        claims.apply_samples()
    return [event for event in log if event.message()]


def test_names_a_new_count_and_the_cap_that_it_reaches() -> None:
    change, warning = logged([10, 10, 9000, 9000])

    assert change == SampleCountChanged(device=4, samples=9000, before=10)
    assert isinstance(warning, WarningIssued)
    assert (warning.notice.code, warning.notice.devices) == ("weight-capped", (4,))
    assert "9,000 samples" in warning.notice.text


def test_a_count_that_changes_in_every_round_does_not_flood_the_log() -> None:
    counts = [10**6 + round if round % 2 else 1 + round for round in range(200)]

    assert logged(counts) == logged(counts[:10])
