"""The standing of each device across rounds: bans, revocations, suspensions and sample counts."""

from collections.abc import Mapping, Set
from typing import NamedTuple


class Ban(NamedTuple):
    reason: str
    first_round: int


class Roster:
    """A read-only view of the facts about devices that outlast a round."""

    def __init__(self, samples: Mapping[int, int]) -> None:
        self._bans: dict[int, Ban] = {}
        self._revoked: dict[int, str] = {}  # with the reason
        self._suspended: set[int] = set()
        self._samples = samples

    @property
    def banned(self) -> Mapping[int, Ban]:
        return self._bans

    @property
    def excluded(self) -> Set[int]:
        """The devices that are banned, or whose certificate is revoked."""
        return self._bans.keys() | self._revoked.keys()

    @property
    def suspended(self) -> Set[int]:
        return self._suspended

    @property
    def samples(self) -> Mapping[int, int]:
        """Each device's first claim; empty without weights. A new claim replaces this mapping."""
        return self._samples

    def departed(self, round: int) -> set[int]:
        """The banned devices that a server has disconnected by the time it plans a round.

        A ban that starts in this round reaches a networked server only after the broadcast.
        """
        return {device for device, ban in self._bans.items() if ban.first_round != round}


class MutableRoster(Roster):
    """The coordinator's side of the roster."""

    def exclusions(self) -> dict[int, str]:
        """The reason for each excluded device."""
        return self._revoked | {device: ban.reason for device, ban in self._bans.items()}

    def ban(self, device: int, ban: Ban) -> None:
        self._bans[device] = ban
        self._suspended.discard(device)

    def revoke(self, device: int, reason: str) -> None:
        self._revoked.setdefault(device, reason)

    def readmit(self, device: int) -> None:
        """Lift a revocation. A ban stays."""
        self._revoked.pop(device, None)

    def suspend(self, device: int) -> None:
        if device not in self._bans:
            self._suspended.add(device)

    def reinstate(self, device: int) -> None:
        self._suspended.discard(device)

    def claim(self, samples: Mapping[int, int]) -> None:
        if not samples.keys() <= self._samples.keys():
            self._samples = {**samples, **self._samples}
