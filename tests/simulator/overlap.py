"""The promise about overlap: a round starts from the previous model and the device's own message.

The oracle rebuilds each start from the models and the replies that the server has seen.
"""

from collections.abc import Callable, Collection, Mapping

import numpy as np

from comlad.algorithms.compression import Payload
from comlad.algorithms.estimators import Vector
from simulator.scenario import Scenario


class StartOracle:
    """Checks the models from which honest devices have computed their accepted updates.

    Args:
        scenario: Its model must have float64 values.
        violate: Called with the description of a violation.
    """

    def __init__(self, scenario: Scenario, violate: Callable[[str], None]) -> None:
        self._violate = violate
        method = scenario.estimator or scenario.tables.get("preset")
        self._sends_increments = method in ("ef21", "byz-dm21")
        self._rate = scenario.tables.get("step", {}).get("learning_rate", 1.0)
        self._vectors: dict[tuple[int, bytes], Vector] = {}  # by device id and update
        self._used: dict[int, Mapping[int, bytes]] = {}  # the replies in each round's step
        self._may_lose: set[int] = set()

    def may_lose(self, devices: Collection[int]) -> None:
        self._may_lose.update(devices)

    def computed(self, device: int, payload: Payload, dimension: int) -> None:
        vector = np.empty(dimension)
        payload.write_to(vector)
        self._vectors[device, bytes(payload.value_bytes)] = vector

    def closed(self, round: int, used: Mapping[int, bytes]) -> None:
        self._used[round] = used

    def check(
        self, round: int, device: int, starts: Collection[bytes], models: Mapping[int, bytes]
    ) -> None:
        """Check the `starts` that have led to a device's update; `models` has x_t by round."""
        has_message = device in self._used.get(round - 1, {})
        allowed = []
        if has_message:
            change = self._rate * self._decoded(round - 1, device)
            allowed.append(np.frombuffer(models[round - 1]) - change)
        if not has_message or device in self._may_lose:
            allowed.append(np.frombuffer(models[round]))

        if not any(model.tobytes() in starts for model in allowed):
            self._violate(f"device {device}'s update in round {round} has a wrong start")

    def _decoded(self, round: int, device: int) -> Vector:
        first = 0 if self._sends_increments else round
        replies = [self._used[each].get(device) for each in range(first, round + 1)]
        return np.asarray(sum(self._vectors[device, reply] for reply in replies if reply))
