"""The promises about buffers, which every simulated script has.

- A device computes with exactly the buffers of its round, whichever rounds it has missed.
- Constants keep their bits, unless attackers that forge them can outvote the honest devices.
"""

from collections import defaultdict
from collections.abc import Callable, Collection

import numpy as np

from comlad.algorithms.estimators import Vector
from comlad.rounds.plan import Assignment, RoundPlan
from comlad_server.coordinator import Tally
from comlad_server.training.round_phases import ClosedRound

# Thirds round in a weighted mean, and the negative zero equals a zero with different bits.
INITIAL_BUFFERS = -np.arange(-3, 13.0) / 3
_CONSTANTS = slice(3, None)


def trained_buffers(buffers: Vector, round: int, device: int, *, is_honest: bool) -> Vector:
    """The result of a script: a counter, a statistic, a value that changes once, and constants."""
    trained = buffers.copy()
    trained[0] += 1
    trained[1] = (trained[1] + device) / 2
    if round == 1:
        trained[2] = 7
    if not is_honest:
        trained[_CONSTANTS] *= -1
    return trained


class BufferOracle:
    """Compares the buffers of the devices with those of the server.

    Args:
        violate: Called with the description of a violation.
    """

    def __init__(self, violate: Callable[[str], None]) -> None:
        self._violate = violate
        self._planned = defaultdict[int, set[bytes]](set)  # by round; a resumed server repeats some

    def opened(self, plan: RoundPlan) -> None:
        self._planned[plan.round].add(plan.buffers.tobytes())

    def assigned(self, devices: tuple[int, ...], assignment: Assignment) -> None:
        if assignment.buffers.tobytes() not in self._planned[assignment.round]:
            self._violate(f"devices {devices} have different buffers in round {assignment.round}")

    def stepped(self, closed: ClosedRound, tally: Tally, attackers: Collection[int]) -> None:
        weights = np.ones(len(tally.devices)) if tally.weights is None else tally.weights
        forged_weight = weights[[device in attackers for device in tally.devices]].sum()
        tolerated_weight = weights.sum() / 2 if closed.opened.replies.method.robust_buffers else 0

        before = closed.opened.plan.buffers[_CONSTANTS].tobytes()
        after = closed.state.buffers[_CONSTANTS].tobytes()
        if after != before and forged_weight <= tolerated_weight:
            self._violate(f"round {closed.opened.plan.round} has changed a constant")
