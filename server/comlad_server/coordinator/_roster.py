"""The standing of each device across rounds: bans, revocations and sample counts."""

from collections.abc import Mapping, Set
from typing import NamedTuple


class Ban(NamedTuple):
    reason: str
    first_round: int
    is_provisional: bool = False


class Roster:
    """A read-only view of the facts about devices that outlast a round."""

    def __init__(self, samples: Mapping[int, int]) -> None:
        self._bans: dict[int, Ban] = {}
        self._revoked: dict[int, str] = {}  # the reason for each revoked certificate, by device
        self._samples = samples

    @property
    def banned(self) -> Mapping[int, Ban]:
        return self._bans

    @property
    def excluded(self) -> Set[int]:
        """The devices that are banned, or whose certificate is revoked."""
        return self._bans.keys() | self._revoked.keys()

    @property
    def samples(self) -> Mapping[int, int]:
        """The latest sample count that each device has claimed; empty if updates are unweighted.

        The mapping is never changed in place, so callers may keep it.
        """
        return self._samples

    def departed(self, round: int) -> set[int]:
        """Return the banned devices that a server has dropped by the time it plans `round`.

        This omits bans that start in `round`, which a server learns of only after the broadcast.
        """
        return {device for device in self._bans if self.has_departed(device, round)}

    def has_departed(self, device: int, round: int) -> bool:
        return device in self._bans and self._bans[device].first_round != round

    def has_final_ban(self, device: int) -> bool:
        return device in self._bans and not self._bans[device].is_provisional


class MutableRoster(Roster):
    """A roster with the methods that change it. Only the coordinator calls them."""

    def exclusions(self) -> dict[int, str]:
        """The reason for each excluded device."""
        ban_reasons = {device: ban.reason for device, ban in self._bans.items()}
        return self._revoked | ban_reasons

    def ban(self, device: int, ban: Ban) -> None:
        self._bans[device] = ban

    def lift_ban(self, device: int) -> None:
        self._bans.pop(device, None)

    def revoke(self, device: int, reason: str) -> None:
        self._revoked.setdefault(device, reason)

    def lift_revocation(self, device: int) -> None:
        """Lift a revocation. A ban stays."""
        self._revoked.pop(device, None)

    def set_samples(self, samples: Mapping[int, int]) -> None:
        """Add or replace the sample counts of these devices."""
        are_all_known = samples.items() <= self._samples.items()
        if not are_all_known:
            self._samples = {**self._samples, **samples}
