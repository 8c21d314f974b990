"""Weights and F from numbers of samples, which may be false."""

import re
from typing import Any

import numpy as np
import pytest
from support.expected_errors import raises
from support.notices import only_notice

from comlad.algorithms.aggregation import Aggregation, Weighting, aggregate

SITES = dict(enumerate([188, 60, 35, 25, 16, 11, 4, 2]))
TRIMMED = Aggregation.of("trimmed-mean")
CLIPPED = Aggregation.of({"before": [{"kind": "clipping", "limit": "median"}]})


@pytest.mark.parametrize(
    ("tolerate", "faulty", "weight"),
    [(0, [], 0), (0.18, [], 61), (1, [], 188), (2, [], 248), (0.18, [4, 7], 43), (0.18, [0], 0)],
)
def test_f_is_a_share_or_the_largest(tolerate: float, faulty: list[int], weight: int) -> None:
    assert Weighting.from_counts(SITES, tolerate).byzantine_weight(faulty) == weight


def test_a_share_is_not_lost_to_rounding() -> None:
    assert Weighting.from_counts({0: 29, 1: 71}, 0.29).byzantine_weight() == 29


def test_refuses_to_tolerate_half_of_the_samples_if_the_aggregator_uses_f() -> None:
    weighting = Weighting.from_counts(SITES, 1, SITES)

    weighting.check(CLIPPED, "tolerate")
    with raises("invalid-value", "devices.tolerate") as caught:
        weighting.check(TRIMMED, "tolerate", table="devices")

    assert str(caught.value) == weighting.shortfall(TRIMMED, "[devices] tolerate")
    assert all(fact in str(caught.value) for fact in ("largest 1 of", "55.1 %", "`cap`"))


def test_names_the_devices_that_the_aggregator_must_trust() -> None:
    weighting = Weighting.from_counts(SITES, 0.1, SITES)

    assert weighting.unprotected(TRIMMED) == [0, 1, 2]
    assert weighting.unprotected(CLIPPED) == [0]
    assert weighting.warnings(Aggregation.of("mean")) == []
    assert re.search(r"device 1 .*17\.6 %.*9\.97 %", weighting.warnings(TRIMMED)[0].text)


def test_a_share_as_trim_takes_the_place_of_f() -> None:
    weighting = Weighting.from_counts(SITES, 0.18)
    rule = Aggregation.of({"kind": "phocas", "trim": 0.1})

    assert weighting.unprotected(rule) == [0, 1, 2]
    assert (
        "34 of 341 samples"
        in only_notice(weighting.warnings(rule), "aggregator-removes-too-few").text
    )


def test_names_the_remedy_if_stated_numbers_are_not_bounded() -> None:
    weighting = Weighting.from_counts(SITES | {7: 10**9}, 1)
    remedy = "`samples`"

    assert remedy in only_notice(weighting.warnings(CLIPPED), "weights-unbounded").text
    assert Weighting.from_counts(weighting.weights, 1, cap=0.3).warnings(CLIPPED) == []
    assert re.search(
        "100 % .*`cap`.*turn weights off", weighting.shortfall(TRIMMED, "tolerate") or ""
    )


def test_refuses_weights_whose_sum_overflows() -> None:
    assert "2^63" in (
        Weighting.from_counts(dict.fromkeys(range(1024), 2**53), 0).shortfall(TRIMMED, "f") or ""
    )
    with raises("invalid-value"):
        aggregate(np.ones((1024, 1)), "median", 0, weights=[2**53] * 1024)


def test_takes_the_lesser_of_the_stated_and_the_certified_number() -> None:
    weighting = Weighting.from_counts({0: 9, 1: 5000}, 1, certified={0: 10, 1: 11, 2: 12})

    assert weighting.weights == {0: 9, 1: 11, 2: 12}
    (warning,) = weighting.warnings(TRIMMED)
    assert (warning.code, warning.devices) == ("samples-overstated", (1,))
    assert re.search(r"5,000 .* 11", warning.text)


@pytest.mark.parametrize(("stated", "limit"), [(2, 65), (500, 113), (2**53, 113)])
def test_with_a_cap_no_stated_number_exceeds_f(stated: int, limit: int) -> None:
    samples = SITES | {7: stated}

    weighting = Weighting.from_counts(samples, 0.3, cap=0.3)

    assert weighting.weights == {device: min(count, limit) for device, count in samples.items()}
    assert weighting.unprotected(TRIMMED) == []


@pytest.mark.parametrize(
    ("f", "weights", "code", "key"),
    [
        (0.2, [5, 5], "invalid-value", "weights.shape"),
        (0.2, [0.5, 0.3, 0.2], "invalid-value", "weights"),
        (0.2, [5, 0, 5], "invalid-value", "weights"),
        (0.2, [5, 5, 2**53 + 1], "invalid-value", "weights"),
        (0.2, [5, np.nan, 5], "invalid-value", "weights"),
        (0.5, [5, 5, 6], "invalid-value", "f"),
        (1, [5, 10, 5], "invalid-value", "f"),
        (0.2, [5, 10, 5], "not-finite", "vectors"),
        (0.2, None, "invalid-value", "f"),
    ],
)
def test_aggregate_refuses(f: float, weights: Any, code: Any, key: str) -> None:
    with raises(code, key):
        aggregate([[1.0], [2.0], [np.inf]], "trimmed-mean", f, weights=weights)
