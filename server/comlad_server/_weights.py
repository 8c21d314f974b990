"""Warn about devices whose claimed sample counts give them too much weight."""

from collections.abc import Callable, Iterable

from comlad.aggregation import Aggregation
from comlad.engine import Roster
from comlad_server._connections import Connections
from comlad_server._hooks import ServerHook


class WeightWarnings(ServerHook):
    """Checks the weights before the first round, and again whenever a new device has joined."""

    def __init__(
        self,
        aggregation: Aggregation,
        roster: Roster,
        connections: Connections,
        warn: Callable[[Iterable[str]], None],
    ) -> None:
        self._aggregation, self._roster = aggregation, roster
        self._connections, self._warn = connections, warn
        self._warnings: list[str] = []
        self._checked = 0  # the number of devices that these warnings cover

    def opening(self) -> None:
        claimed = self._connections.claims.samples
        known = len(claimed.keys() | self._roster.samples.keys())
        if known > self._checked and (weighting := self._roster.weighting(claimed)):
            self._checked, former = known, self._warnings
            self._warnings = weighting.warnings(self._aggregation)
            self._warn(warning for warning in self._warnings if warning not in former)
