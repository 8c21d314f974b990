"""The cap that limits self-reported sample counts unless the user sets another limit."""

from typing import Any

import pytest
from support.samples import fresh_rng

from comlad.algorithms.aggregation import Aggregation, Weighting
from comlad.algorithms.aggregation._coordinate_wise import Mean

REPORTED = dict(enumerate([300, 300, 300, 300, 10**6]))


@pytest.mark.parametrize("largest", [3, 1000, 2**53])
def test_attackers_hold_less_than_a_third_of_any_counts(largest: int) -> None:
    rng = fresh_rng()
    for _ in range(30):
        f = int(rng.integers(1, 17))
        n = 3 * f + int(rng.integers(1, 6))
        counts = (largest ** rng.random(n)).round().astype(int)

        weighting = Weighting.from_counts(dict(enumerate(counts.tolist())), f, caps_by_default=True)

        assert 3 * weighting.byzantine_weight() < weighting.total


@pytest.mark.parametrize("reporting", range(1, 8))
def test_weights_are_equal_until_more_than_3f_plus_1_devices_have_reported(reporting: int) -> None:
    counts = [2**53, *range(300, 306)][:reporting]

    weighting = Weighting.from_counts(dict(enumerate(counts)), 2, caps_by_default=True)

    assert set(weighting.weights.values()) == {min(counts)}


def test_names_the_capped_device_and_the_fix_even_for_the_mean() -> None:
    weighting = Weighting.from_counts(REPORTED, 1, caps_by_default=True)

    (warning,) = weighting.warnings(Aggregation(Mean()))

    assert [*weighting.weights.values()] == [300, 300, 300, 300, 400]
    assert (warning.code, warning.devices) == ("weight-capped", (4,))
    assert "1,000,000" in warning.text
    assert "25 %" in warning.text
    assert "devices.samples" in warning.text


@pytest.mark.parametrize(
    ("settings", "weight"),
    [
        ({"certified": REPORTED}, 10**6),
        ({"are_trusted": True}, 10**6),
        ({"tolerate": 0}, 10**6),
        ({"cap": 1.0}, 10**6),
        ({"cap": 0.4}, 800),
    ],
)
def test_other_settings_replace_the_default(settings: dict[str, Any], weight: int) -> None:
    arguments: dict[str, Any] = {"tolerate": 1} | settings

    weighting = Weighting.from_counts(REPORTED, **arguments, caps_by_default=True)

    assert weighting.weights[4] == weight
    assert not weighting.warnings(Aggregation(Mean()))


@pytest.mark.parametrize(
    ("counts", "tolerate", "capped"),
    [
        ([1000, 1000, 1000, 10, 1], 1, (0, 1, 2)),
        ([1000, 1000, 1000, 1000, 10, 10, 1], 2, (0, 1, 2, 3, 4, 5)),  # all become equal
        ([1000, 1000, 1000, 10], 1, (0, 1, 2)),
    ],
)
def test_warns_if_small_counts_force_the_cap_on_large_devices(
    counts: list[int], tolerate: int, capped: tuple[int, ...]
) -> None:
    weighting = Weighting.from_counts(dict(enumerate(counts)), tolerate, caps_by_default=True)

    (warning,) = weighting.warnings(Aggregation(Mean()))

    assert (warning.code, warning.devices) == ("weight-capped", capped)
