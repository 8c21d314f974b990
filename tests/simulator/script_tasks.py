"""The promise about a script's tasks: it trains on the subsets that the server has assigned.

Its seed must also be the same whenever a round is repeated, and differ between rounds and devices.
Likewise, its `run.directory` is the same after a restart, and differs between runs and devices.
"""

from collections import defaultdict
from collections.abc import Callable
from typing import NamedTuple

from comlad.algorithms.coding import Coding
from comlad.rounds.plan import RoundPlan


class Task(NamedTuple):
    """The values of `round.number`, `round.subsets` and `round.seed`."""

    round: int
    subsets: tuple[int, ...]
    seed: int


class TaskOracle:
    """Checks the tasks with which honest scripts have computed their accepted updates.

    Args:
        violate: Called with the description of a violation.
    """

    def __init__(self, violate: Callable[[str], None]) -> None:
        self._violate = violate
        self._assigned: dict[int, list[list[int]]] = {}  # by round, with one row per device
        self._used = defaultdict[tuple[int, bytes], set[Task]](set)  # by device id and update
        self._seeds: dict[tuple[int, int], int] = {}  # by device id and round
        self._directories: dict[tuple[str, int], str] = {}  # by run id and device id

    def opened(self, plan: RoundPlan, coding: Coding) -> None:
        self._assigned[plan.round] = plan.task_subsets(coding).tolist()

    def joined(self, run_id: str, device: int, directory: str) -> None:
        if self._directories.setdefault((run_id, device), directory) != directory:
            self._violate(f"device {device} has a different directory when it joins again")
        if len(set(self._directories.values())) < len(self._directories):
            self._violate(f"the directory of device {device} was used before")

    def trained(self, device: int, update: bytes, task: Task) -> None:
        self._used[device, update].add(task)
        if self._seeds.setdefault((device, task.round), task.seed) != task.seed:
            self._violate(f"device {device} has a different seed when it repeats {task.round}")
        if len(set(self._seeds.values())) < len(self._seeds):
            self._violate(f"the seed of device {device} in round {task.round} was used before")

    def accepted(self, device: int, update: bytes) -> None:
        for task in self._used.get((device, update), ()):
            assigned = self._assigned[task.round][device]
            if list(task.subsets) != assigned:
                self._violate(f"device {device} trained on {task.subsets}, not on {assigned}")
