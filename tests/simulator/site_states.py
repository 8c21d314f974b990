"""The promise about site state: a script continues from the state of its last accepted update.

A simulated script's state is a digest of all rounds that it has trained, so any lost, stale or
repeated round changes it. The oracle follows the server's decisions, and knows no device's history.

A script's `never_undo` is the number of rounds that it has trained. It must grow with every update,
whichever updates the server has used.
"""

from collections import defaultdict
from collections.abc import Callable, Collection, Mapping
from hashlib import sha256

from comlad.algorithms.estimators import Vector

INITIAL_STATE = b"initial"

_States = Mapping[int, bytes]  # by device id


def state_after(state: bytes, round: int, model: Vector) -> bytes:
    """The state of a script after it has trained a round."""
    return sha256(state + repr(round).encode() + model.tobytes()).digest()


class StateOracle:
    """Checks the states with which honest scripts train and evaluate.

    Args:
        violate: Called with the description of a violation.
    """

    def __init__(self, violate: Callable[[str], None]) -> None:
        self._violate = violate
        # For a device and the bytes of an update: the state after it, by the state before it.
        self._steps = defaultdict[tuple[int, bytes], dict[bytes, bytes]](dict)
        self._before_round: dict[int, _States] = {0: {}}
        self._with_model = defaultdict[bytes, list[_States]](list)
        self._spent: dict[tuple[str, int], int] = {}  # by run id and device
        self._may_lose: set[int] = set()
        self._reported: set[int] = set()

    def may_lose(self, devices: Collection[int]) -> None:
        self._may_lose.update(devices)

    def reported_lost(self, device: int) -> None:
        self._reported.add(device)
        if device not in self._may_lose:
            self._violate(f"device {device} has lost its state, although its disk is intact")

    def trained(self, device: int, update: bytes, before: bytes, after: bytes) -> None:
        self._steps[device, update][before] = after

    def spent(self, run_id: str, device: int, rounds: int) -> None:
        """Check the count in a script's `never_undo` at the end of a round."""
        if rounds <= self._spent.get((run_id, device), 0) and device not in self._may_lose:
            self._violate(f"device {device}'s never_undo has returned to {rounds - 1} rounds")
        self._spent[run_id, device] = rounds

    def closed(self, round: int, accepted: Mapping[int, bytes], model: bytes) -> None:
        """Advance the states of the devices whose updates a round has accepted."""
        states = dict(self._before_round[round])
        for device, update in accepted.items():
            steps = self._steps.get((device, update))
            if steps is None:  # the device has no script with state
                continue
            starts = [state for state in self._allowed(device, states) if state in steps]
            if starts:
                states[device] = steps[starts[0]]
            else:
                self._violate(f"device {device}'s update in round {round} began with a wrong state")
        self._before_round[round + 1] = states
        self._with_model[model].append(states)

    def evaluated(self, device: int, state: bytes, final_model: Vector) -> None:
        histories = self._with_model[final_model.tobytes()]
        if not any(state in self._allowed(device, states) for states in histories):
            self._violate(f"device {device} evaluates the final model with a wrong state")

    def _allowed(self, device: int, states: _States) -> list[bytes]:
        """The right state, and a fresh one if the server has logged the loss."""
        expected = states.get(device, INITIAL_STATE)
        return [expected, INITIAL_STATE] if device in self._reported else [expected]
