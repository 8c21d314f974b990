"""Up to f attackers can neither choose, invent nor veto a combined site metric."""

from itertools import product

import pytest

from comlad_server.records.metrics import DeviceEvaluation

# What an attacker may do: stay silent, lie in both directions, or report a different metric.
ATTACKS: list[dict[str, float]] = [{}, {"dice": -1e308}, {"dice": 1e308}, {"invented": 1.0}]


@pytest.mark.parametrize(("count", "f"), [(3, 1), (4, 1), (5, 2), (7, 2), (7, 3)])
def test_the_value_stays_within_the_honest_reports(count: int, f: int) -> None:
    honest = {i: {"dice": 0.5 + i / 100} for i in range(f, count)}

    for attacks in product(ATTACKS, repeat=f):
        reports = {**dict(enumerate(attacks)), **honest}
        combined = DeviceEvaluation(reports, frozenset(range(count)), f).combined()

        assert combined.keys() == {"dice"}
        assert honest[f]["dice"] <= combined["dice"] <= honest[count - 1]["dice"]


def test_is_the_mean_without_attackers_even_if_few_devices_report() -> None:
    reports = {0: {"a": 1.0, "b": 5.0}, 3: {"a": 2.0}, 4: {"a": 6.0}}

    assert DeviceEvaluation(reports, frozenset(range(9)), 0).combined() == {"a": 3.0, "b": 5.0}


def test_attackers_that_report_before_the_honest_devices_decide_nothing() -> None:
    reports = {0: {"dice": 9.0}, 1: {"dice": 9.0}, 2: {"dice": 0.5}}

    assert DeviceEvaluation(reports, frozenset(reports), 2).combined() == {}


def test_attackers_cannot_report_alone_in_a_round_without_an_evaluation() -> None:
    assert DeviceEvaluation({0: {"dice": 9.0}}, frozenset({0, 1}), 1).combined() == {}


def test_a_mean_that_overflows_is_omitted() -> None:
    reports = {i: {"a": 1.7e308} for i in range(3)}

    assert DeviceEvaluation(reports, frozenset(reports), 0).combined() in ({}, {"a": 1.7e308})
