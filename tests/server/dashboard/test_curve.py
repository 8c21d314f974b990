import math
import random
from itertools import pairwise

import pytest

from comlad_server.dashboard._curve import Curve


@pytest.mark.parametrize("rounds", [1, 999, 1000, 1001, 50_000])
def test_keeps_the_ends_and_every_peak_of_each_metric(rounds: int) -> None:
    draw, curve = random.Random(0), Curve()
    peaks = {"loss": rounds // 3, "accuracy": rounds // 2}
    for number in range(1, rounds + 1):
        row = {name: draw.random() + 9 * (number == peak) for name, peak in peaks.items()}
        curve.add({"rounds": number, **row}, row)

    columns = curve.columns()
    shown = columns["rounds"]

    assert min(rounds, 300) <= len(shown) <= 1000
    assert (shown[0], shown[-1]) == (1, rounds)
    assert all(one < other for one, other in pairwise(map(float, filter(None, shown))))
    assert all(peak in shown or peak == 0 for peak in peaks.values())


def test_all_rounds_are_shown_if_they_are_few() -> None:
    curve = Curve()
    for number in range(1000):
        curve.add({"rounds": number + 1, "loss": 1.0}, ["loss"])

    assert len(curve.columns()["rounds"]) == 1000


def test_keeps_a_gap() -> None:
    curve = Curve(limit=10)
    for number in range(100):
        curve.add({"rounds": number, "loss": math.nan if number == 42 else 1.0}, ["loss"])

    columns = curve.columns()

    assert columns["loss"][columns["rounds"].index(42)] is None


def test_leaves_out_rounds_without_an_evaluation() -> None:
    curve = Curve()
    for number in range(1, 7):
        metrics = {"loss": 1.0} if number % 3 == 0 else {}
        curve.add({"rounds": number, "update_norm": 0.5, **metrics}, metrics)

    assert curve.columns()["rounds"] == [3, 6]


def test_shows_the_updates_of_a_run_that_is_never_evaluated() -> None:
    curve = Curve()
    for number in range(5000):
        curve.add({"rounds": number, "update_norm": 9.0 if number == 77 else 0.5}, {})

    assert 9.0 in curve.columns()["update_norm"]
