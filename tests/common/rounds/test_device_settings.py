"""The [devices] table: its checks, the values derived from it, and the draw of participants."""

import math
from typing import Any

import pytest

from comlad.errors import ConfigError
from comlad.rounds.device_settings import Devices, draw_participants


@pytest.mark.parametrize(
    ("key", "valid", "invalid"),
    [
        ("byzantine", [0, 2, (0, 5)], [-1, 3, (1, 1), (-1,), (6,), (0, 1, 2)]),
        ("tolerate", [0, 2, 0.4], [-1, 3, 0.5]),
        ("per_round", [1, 6], [0, 7]),
        ("quorum", [1, 6], [0, 7]),
        ("grace", [1.0], [0.9, math.inf]),
        ("always_await", [(0, 5)], [(-1,), (0, 6)]),
        ("wait_budget", [0.0], [-0.1]),
        ("max_skipped", [0.0, 1.0], [-0.1, 1.1]),
        ("samples", [(1,) * 6], [(1,) * 5, (1, 1, 1, 1, 1, 0)]),
        ("cap", [1 / 6, 1.0], [0.16, 1.1]),
        ("command", [("python",)], [()]),
        ("directory", [], ["site"]),
    ],
)
def test_checks_the_range_of_each_key(key: str, valid: list[Any], invalid: list[Any]) -> None:
    for value in valid:
        assert getattr(Devices(6, **{key: value}), key) == value
    for value in invalid:
        with pytest.raises(ConfigError) as caught:
            Devices(6, **{key: value})
        assert caught.value.key == key


@pytest.mark.parametrize(
    "keys", [{"byzantine": (1,), "redraw": True}, {"per_round": 3, "quorum": 4}]
)
def test_refuses_conflicting_keys(keys: dict[str, Any]) -> None:
    with pytest.raises(ConfigError):
        Devices(6, **keys)


@pytest.mark.parametrize(
    ("keys", "name", "value"),
    [
        ({}, "max_skipped", 0.25),
        ({}, "spare_count", 1),
        ({"tolerate": 3}, "spare_count", 3),
        ({}, "tolerated", 0),
        ({"byzantine": (4, 7)}, "tolerated", 2),
        ({"byzantine": 2, "tolerate": 0}, "tolerated", 0),
        ({"tolerate": 0.25}, "tolerated", 25),
        ({"per_round": 9}, "participants", 9),
        ({}, "required_replies", 0),
        ({"quorum": 7}, "required_replies", 7),
        ({"byzantine": 11, "per_round": 10}, "byzantine_per_round", 2),
        ({"byzantine": 49, "per_round": 10}, "byzantine_per_round", 4),
        ({"byzantine": 49, "per_round": 9}, "byzantine_per_round", 4),
        ({"byzantine": 49, "per_round": 2}, "byzantine_per_round", 1),
        ({"tolerate": 49, "per_round": 10}, "tolerated_per_round", 4),
        ({"tolerate": 49, "per_round": 9}, "tolerated_per_round", 4),
        ({"tolerate": 1, "per_round": 10}, "tolerated_per_round", 1),
        ({"per_round": 10}, "tolerated_per_round", 0),
    ],
)
def test_derives_values_for_100_devices(keys: dict[str, Any], name: str, value: object) -> None:
    assert getattr(Devices(100, **keys), name) == value


@pytest.mark.parametrize(("f", "per_round"), [(10, 30), (20, 50), (50, 100), (100, 80)])
def test_f_per_round_is_exceeded_in_fewer_than_one_in_a_million_rounds(
    f: int, per_round: int
) -> None:
    devices = Devices(1000, tolerate=f, per_round=per_round)
    expected = devices.tolerated_per_round

    assert (
        devices.probability_of_more_attackers(expected)
        < 1e-6
        <= devices.probability_of_more_attackers(expected - 1)
    )


@pytest.mark.parametrize(
    ("keys", "ending"),
    [
        ({}, "3 of 5 participate in each round"),
        ({"tolerate": 1}, "expects 1 attackers, and no round has more if no device is absent"),
        (
            {"tolerate": 2, "missing": "fault"},
            "expects 1 attackers, and one in 3 rounds has more if no device is absent",
        ),
        (
            {"tolerate": 2},
            "expects 1 attackers, and one in 3 rounds has more if no device is absent; the run "
            "pauses while more than 0 devices are absent",
        ),
    ],
)
def test_describes_the_risk_of_partial_participation(keys: dict[str, Any], ending: str) -> None:
    assert str(Devices(5, per_round=3, **keys).describe_participants()).endswith(ending)
    assert Devices(5, **keys).describe_participants() is None


def test_the_draw_does_not_depend_on_devices_that_were_not_drawn() -> None:
    devices = Devices(20, per_round=5)
    drawn = draw_participants(devices, seed=1, round=2)
    assert drawn is not None
    absent = min(set(range(20)) - set(drawn))

    assert len(drawn) == 5
    assert drawn == tuple(sorted(drawn))
    assert draw_participants(devices, 1, 2, set(range(20)) - {absent}) == drawn
    assert draw_participants(devices, 1, 3) != drawn
    assert draw_participants(Devices(20), 1, 2) is None
