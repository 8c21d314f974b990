"""The majority vote."""

from typing import Any

import numpy as np
import pytest
from support.samples import context, fresh_rng

from comlad.algorithms.aggregation import Context, MajorityVote

# The columns have a majority against a huge value, a tie, a single voter and no voter.
VECTORS = np.array([[1e-300, 2, 0, 0], [3, -5, -0.0, 0], [-1e300, 0, -7, 0]])


def test_counts_signs() -> None:
    assert MajorityVote()(VECTORS, context(0)).tolist() == [1, 0, -1, 0]


def test_counts_one_vote_per_sample() -> None:
    weighted = Context(0, fresh_rng(), weights=np.array([1, 2, 4]))

    assert MajorityVote()(VECTORS, weighted).tolist() == [-1, -1, -1, 0]


@pytest.mark.parametrize("n", [127, 128, 256, 32_767, 32_768])  # the limits of int8 and int16
def test_the_count_does_not_overflow(n: int) -> None:
    assert MajorityVote()(np.tile([1.0, -1.0], (n, 1)), context(0)).tolist() == [1, -1]


def test_the_winners_share_a_coordinate_equally() -> None:
    terms = MajorityVote().column_coefficients(VECTORS, context(0)) * VECTORS

    assert terms == pytest.approx(np.array([[0.5, 0, 0, 0], [0.5, 0, 0, 0], [0, 0, -1, 0]]))


@pytest.mark.parametrize(("weights", "f"), [(None, 1), (np.array([2, 2, 3]), 3)])
def test_a_coordinate_needs_more_than_f_votes(weights: Any, f: int) -> None:
    vectors = np.array([[0, 1, 0], [0, 0, 0], [1, 1, 0]], np.float64)
    one_attacker = Context(f, fresh_rng(), weights=weights)

    # Only the last device, which may be the attacker, votes in the first coordinate.
    assert MajorityVote()(vectors, one_attacker).tolist() == [0, 1, 0]
