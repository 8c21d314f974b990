from itertools import pairwise

import pytest

from comlad_server.storage.checkpoint_schedule import CheckpointSchedule

HOUR_S = 3600


def saves(
    schedule: CheckpointSchedule, round_s: int, write_s: float, seconds: int = HOUR_S
) -> dict[int, int]:
    """Review once a second, as a server does. Return the saved rounds by the time of the save."""
    saved = {}
    for now in range(seconds):
        rounds = now // round_s
        if schedule.review(rounds, now):
            schedule.attempted(rounds, began_at=now, now=now + write_s)
            saved[now] = rounds
    return saved


@pytest.mark.parametrize("round_s", [2, 7, 45, 59, 61, 900])
def test_a_crash_costs_at_most_a_minute_or_one_round(round_s: int) -> None:
    schedule = CheckpointSchedule(every=None, start=0, now=0)

    saved = saves(schedule, round_s, write_s=0.1)

    saved_rounds = 0
    for now in range(HOUR_S):
        saved_rounds = saved.get(now, saved_rounds)
        assert now - saved_rounds * round_s <= max(60, round_s)
    assert schedule.stretched_interval_s == 0


def test_saves_the_finished_rounds_of_a_waiting_run_once() -> None:
    schedule = CheckpointSchedule(every=None, start=0, now=0)

    assert not schedule.review(rounds=3, now=2)
    assert schedule.review(rounds=3, now=60)
    schedule.attempted(3, began_at=60, now=61)
    assert not schedule.review(rounds=3, now=HOUR_S)


def test_saves_every_50_rounds_if_they_take_less_than_a_minute() -> None:
    schedule = CheckpointSchedule(every=None, start=0, now=0)

    assert saves(schedule, round_s=1, write_s=0.1, seconds=160) == {50: 50, 100: 100, 150: 150}


def test_limits_slow_checkpoints_to_five_percent_and_reports_the_interval() -> None:
    schedule = CheckpointSchedule(every=None, start=0, now=0)

    saved = saves(schedule, round_s=1, write_s=10)

    assert {later - earlier for earlier, later in pairwise(saved)} == {200}
    assert schedule.stretched_interval_s == 200


def test_reports_no_interval_if_rounds_are_longer() -> None:
    schedule = CheckpointSchedule(every=None, start=0, now=0)

    assert list(saves(schedule, round_s=900, write_s=10).values()) == [1, 2, 3]
    assert schedule.stretched_interval_s == 0


def test_never_postpones_the_checkpoints_that_the_user_asked_for() -> None:
    schedule = CheckpointSchedule(every=2, start=0, now=0)

    assert saves(schedule, round_s=20, write_s=10, seconds=130) == {40: 2, 80: 4, 120: 6}
