"""The choice of the replies to audit."""

import sys
from collections import Counter
from math import inf, nan

import pytest
from support.samples import fresh_rng

from comlad_server.audit.draw import Draw, idle_count, likely_accomplices

TRIALS = 1000
# More than three standard deviations of a frequency.
MARGIN = 0.05


@pytest.mark.parametrize(
    ("audit_s", "count"), [(0, 8), (0.5, 8), (0.625, 8), (0.75, 6), (2, 2), (6, 1), (inf, 1)]
)
def test_audits_fill_half_of_the_idle_time(audit_s: float, count: int) -> None:
    assert idle_count(reply_s=10, audit_s=audit_s, replies=8) == count


def test_a_server_without_any_time_audits_everything_that_takes_none() -> None:
    assert idle_count(reply_s=0, audit_s=0, replies=8) == 8


def test_accomplices_are_at_the_distance_of_the_culprit() -> None:
    distances = {0: 5.0, 1: 1.0, 2: 7.0, 3: 3.0, 4: 5.5, 5: nan, 6: inf, 8: sys.float_info.max / 2}

    assert likely_accomplices(0, [7, 6, 5, 4, 3, 2, 1], distances) == [4, 2, 3, 1, 5, 6, 7]
    assert likely_accomplices(6, [0, 8, 7, 5], distances) == [5, 7, 8, 0]


@pytest.mark.parametrize(
    ("per_round", "closing", "rounds_left", "mean"),
    [
        (0.25, 0, 0, 0.25),
        (2, 4, 4, 2),
        (1.5, 4, 9, 1.5),
        (3, 4, 3, 3.25),  # a closing round adds 1 / closing of the remaining replies
        (3, 4, 1, 3.25),
        (0.25, 4, 0, 4),
        (6, 0, 0, 4),
    ],
)
def test_draws_the_requested_number_of_different_replies(
    per_round: float, closing: int, rounds_left: int, mean: float
) -> None:
    rng = fresh_rng()
    replied = {9, 2, 5, 7}

    draws = [Draw(per_round, closing, rounds_left, rng).devices(replied, {}) for _ in range(TRIALS)]

    assert all(drawn == sorted(replied.intersection(drawn)) for drawn in draws)
    assert sum(map(len, draws)) / TRIALS == pytest.approx(mean, abs=MARGIN)


@pytest.mark.parametrize(
    ("distances", "weights"),
    [
        ({0: 0, 1: 2, 2: 4}, [0, 1, 4]),
        ({0: 1e200, 1: 1e-200, 2: 2e200}, [1, 0, 4]),
        ({0: 0.1, 1: nan, 2: 0}, [1, 1, 0]),
        ({0: 0, 1: 0, 2: 0}, [1, 1, 1]),
        ({0: 2, 1: 4}, [1, 4, 4]),
    ],
)
def test_half_of_the_draws_follow_the_squared_distance(
    distances: dict[int, float], weights: list[int]
) -> None:
    rng = fresh_rng()
    random_audits = Counter[int]()
    alarm_audits = Counter[int]()
    for _ in range(TRIALS):
        draw = Draw(per_round=1, closing=0, rounds_left=0, rng=rng)
        # A server measures the distances only on request.
        random_audits.update(draw.devices(range(3), distances if draw.needs_distances else {}))
        first, *others = draw.sequence(range(3), distances)
        alarm_audits[first] += 1
        assert sorted([first, *others]) == [0, 1, 2]

    expected = [(1 / 3 + weight / sum(weights)) / 2 for weight in weights]
    for counts in (random_audits, alarm_audits):
        assert [counts[device] / TRIALS for device in range(3)] == pytest.approx(
            expected, abs=MARGIN
        )


def test_needs_distances_if_any_audit_is_drawn_by_them() -> None:
    assert not Draw(per_round=0, closing=1, rounds_left=0, rng=fresh_rng()).needs_distances
    assert Draw(per_round=50, closing=0, rounds_left=0, rng=fresh_rng()).needs_distances
