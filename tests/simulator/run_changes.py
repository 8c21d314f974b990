"""The promise about run changes: a script never trains with outdated facts about its run.

A simulated script knows the run that it has joined, and the value of the setting "shift" that it
last read. The oracle compares both with the server that accepts the script's update.
"""

from collections import defaultdict
from collections.abc import Callable
from typing import NamedTuple


class KnownRun(NamedTuple):
    run_id: str
    shift: int


class RunChangeOracle:
    """Checks the facts with which honest scripts have computed their accepted updates.

    Args:
        violate: Called with the description of a violation.
    """

    def __init__(self, violate: Callable[[str], None]) -> None:
        self._violate = violate
        self._used = defaultdict[tuple[int, bytes], set[KnownRun]](set)  # by device id and update
        self._current: KnownRun | None = None  # those of the running server
        self._ids: dict[str, str] = {}  # by the name of the experiment

    def server_listens(self, name: str, facts: KnownRun) -> None:
        """Also check the id. The simulated operator gives each new run a new name."""
        self._current = facts
        if name not in self._ids and facts.run_id in self._ids.values():
            self._violate(f"the new run {name!r} has the id of an earlier run")
        if self._ids.setdefault(name, facts.run_id) != facts.run_id:
            self._violate(f"the run {name!r} has a different id after a resume")

    def trained(self, device: int, update: bytes, facts: KnownRun) -> None:
        self._used[device, update].add(facts)

    def accepted(self, device: int, update: bytes) -> None:
        used = self._used.get((device, update))
        if used is not None and self._current not in used:
            self._violate(f"device {device} trained with {sorted(used)}, not with {self._current}")
