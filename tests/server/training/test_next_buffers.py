"""The aggregation of buffers, compared with a loop over their positions."""

import numpy as np
import pytest

from comlad.algorithms.aggregation import aggregate_buffers
from comlad_server.training.round import next_buffers

# The mean of equal copies of 0.1 has a rounding error, and a sum loses the sign of a zero.
VALUES = np.array([-0.0, 0.0, 0.1, 0.7])


@pytest.mark.parametrize("robust", [False, True], ids=["mean", "median"])
@pytest.mark.parametrize(
    "weights", [[1], [1, 1], [1, 1, 1], [1, 1, 1, 1], [2, 1, 1], [3, 1, 1], [1, 5, 2, 2]], ids=str
)
def test_replaces_only_the_values_that_enough_weight_has_changed(
    weights: list[int], robust: bool
) -> None:
    rng = np.random.default_rng(0)
    current = rng.choice(VALUES, 100)
    replies = [np.where(rng.random(100) < 0.6, rng.choice(VALUES, 100), current) for _ in weights]
    given = np.array(weights) if max(weights) > 1 else None
    before = current.tobytes()

    buffers = next_buffers(current, replies, given, robust=robust)

    expected = aggregate_buffers(np.array(replies), given, robust=robust)
    for position, column in enumerate(np.array(replies).T):
        changes = [value.tobytes() != current[position].tobytes() for value in column]
        if np.average(changes, weights=weights) <= (0.5 if robust else 0):
            assert buffers[position].tobytes() == current[position].tobytes()
        elif len({value.tobytes() for value in column}) == 1:
            assert buffers[position].tobytes() == column[0].tobytes()
        else:
            assert buffers[position] == pytest.approx(expected[position])
    assert current.tobytes() == before


def test_unchanged_buffers_are_not_copied() -> None:
    assert next_buffers(VALUES, [VALUES, VALUES.copy()], None, robust=False) is VALUES
