"""The draw of the audited replies."""

from collections import Counter
from math import inf, nan

import pytest
from numpy.random import Generator
from support.samples import fresh_rng

from comlad.rounds.audit_settings import Audit
from comlad_server.audit.draw import Draw


def expected_rounds(devices: int, byzantine: int, share: float = 1, per_round: float = 1) -> float:
    """The expected number of rounds until uniform draws catch all: Σ (n − i) / (c q (l − i)).

    Args:
        devices: n.
        byzantine: l.
        share: q, the probability that a Byzantine device attacks in a round.
        per_round: c, the number of audits per round. Above 1 the sum is an approximation.
    """
    return sum((devices - i) / (byzantine - i) for i in range(byzantine)) / (per_round * share)


def rounds_to_exclude_all(devices: int, byzantine: int, share: float, rng: Generator) -> int:
    """Simulate the server's audit sampling, assuming that every audited attack is detected.

    All updates are equally far from the aggregate, so the sampling is uniform.

    Args:
        share: The probability that a Byzantine device attacks in a round.
    """
    table = Audit(1, closing=0)
    rounds = 0
    while byzantine:
        rounds += 1
        if attacks := rng.binomial(byzantine, share):  # the attackers have the lowest IDs
            distances = dict.fromkeys(range(devices), 1.0)
            if (
                Draw(table.min_per_round, table.closing, 1, rng).devices(distances, distances)[0]
                < attacks
            ):
                devices = devices - 1
                byzantine = byzantine - 1
    return rounds


def shares(table: Audit, distances: dict[int, float], rounds_left: int = 99) -> list[float]:
    rng = fresh_rng()
    drawn = (
        Draw(table.min_per_round, table.closing, rounds_left, rng).devices(range(4), distances)
        for _ in range(2000)
    )
    counts = Counter(device for devices in drawn for device in devices)
    return [counts[device] / 2000 for device in range(4)]


def test_draws_half_by_the_squared_distance() -> None:
    found = shares(Audit(1), {0: 0, 1: 0, 2: 1e200, 3: 2e200})

    # The uniform half gives each device 0.125. Devices 2 and 3 share the other half as 1 to 4.
    assert found == pytest.approx([0.125, 0.125, 0.225, 0.525], abs=0.03)


def test_takes_rejected_and_overflowing_replies_for_the_farthest() -> None:
    assert shares(Audit(1), {0: 1, 1: inf, 2: nan}) == pytest.approx([0.25] * 4, abs=0.03)


@pytest.mark.parametrize("per_round", [0.1, 2.5, 4])
def test_takes_a_fraction_for_a_probability(per_round: float) -> None:
    assert sum(shares(Audit(per_round), {})) == pytest.approx(per_round, abs=0.03)


@pytest.mark.parametrize(("rounds_left", "share"), [(10, 0), (9, 0.1), (0, 1)])
def test_draws_more_at_the_end(rounds_left: int, share: float) -> None:
    assert shares(Audit(1e-9), {}, rounds_left) == pytest.approx([share] * 4, abs=0.02)


def test_needs_the_rounds_of_the_formula() -> None:
    rng = fresh_rng()
    rounds = [rounds_to_exclude_all(10, 3, 0.5, rng) for _ in range(500)]

    # With n devices and b attackers left, catching one takes n / (0.5 b) rounds on average.
    assert expected_rounds(10, 3, 0.5) == pytest.approx(2 * (10 / 3 + 9 / 2 + 8))
    assert sum(rounds) / 500 == pytest.approx(expected_rounds(10, 3, 0.5), rel=0.1)
