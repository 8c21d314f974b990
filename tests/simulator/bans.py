"""Promise 3: no accident bans an honest device, and a fault of the server bans nobody for good.

An honest device may be banned only provisionally, and only for a reply that the server has
miscomputed. A finished run has acquitted it, and has discarded every step that the ban affected.
"""

from collections.abc import Callable, Set

from comlad.rounds.plan import ServerState
from comlad_server.coordinator import Coordinator
from comlad_server.training.round_phases import ClosedRound


class BanOracle:
    """Follows the bans of honest devices through all server processes of a seed.

    Attributes:
        miscomputed: The device id and the round of each reply that a fault has recomputed wrongly.
        mistaken: The honest devices that were banned at any time during the latest round.
    """

    def __init__(self, violate: Callable[[str], None]) -> None:
        self.miscomputed: set[tuple[int, int]] = set()
        self.mistaken: set[int] = set()
        self._violate = violate
        self._banned: Set[int] = frozenset()  # the honest devices that are banned now
        self._clean_models: set[bytes] = set()  # no mistaken ban has affected their steps
        self._starts_clean = True  # of the latest round

    def accused(self, device: int, round: int) -> None:
        """Check the cause of an honest device's ban."""
        if (device, round) not in self.miscomputed:
            self._violate(f"honest device {device} is banned without a fault of the server")

    def check_roster(self, coordinator: Coordinator, honest: Set[int]) -> None:
        roster = coordinator.roster
        self._banned = honest & roster.excluded
        self.mistaken.update(self._banned)
        for device in sorted(self._banned):
            ban = roster.banned.get(device)
            if ban is None or not ban.is_provisional:
                self._violate(f"honest device {device} is excluded, and not only provisionally")
            else:
                self.accused(device, ban.first_round - 1)

    def opened(self, state: ServerState) -> None:
        model = state.model.tobytes()
        if state.round == 0:
            self._clean_models.add(model)
        self._starts_clean = model in self._clean_models
        self.mistaken = set(self._banned)

    def closed(self, closed: ClosedRound) -> None:
        if self._starts_clean and not self.mistaken:
            self._clean_models.add(closed.state.model.tobytes())

    def finished(self, model: bytes) -> None:
        if self._banned:
            self._violate(f"the honest devices {sorted(self._banned)} were never acquitted")
        if model not in self._clean_models:
            self._violate("the final model has a step whose f was lowered by a mistaken ban")
