"""Search the rollback history for the first wrong reply of devices without state.

Each reply of such a device depends only on the plan of its round. The search can therefore skip the
replies that audits have settled, and confirm a mismatch by repeating only that reply. A *position*
is the index of a kept round in the history.
"""

from collections.abc import Callable, Generator, Iterable, Sequence
from typing import NamedTuple

from comlad_server.audit._confirmation import Confirmation


class RecomputedReply(NamedTuple):
    """The result of recomputing one accepted reply."""

    position: int  # the history entry of the round that accepted the reply
    round: int  # the round whose plan the device replied to
    is_wrong: bool
    subsets: Sequence[int] = ()  # the data subsets of its task
    digest: bytes = b""  # of the bytes that the device sent


class SearchResult(NamedTuple):
    """The outcome of a search for the first wrong reply of some devices."""

    position: int | None  # of that reply; None if there is none
    recomputed: int  # the number of replies that the server has recomputed


class SettledReplies:
    """The replies in the history that need no recomputation; `saved` is a result of `state`."""

    def __init__(self, saved: Iterable[tuple[int, str]] = ()) -> None:
        # Bit i of a device's mask stands for position i. Every round copies the masks into its
        # snapshot, so they must stay small.
        self._correct = {device: int(mask, 16) for device, mask in saved}
        # These are not saved, because a restarted server may find that it was at fault itself.
        self._wrong: set[tuple[int, int]] = set()

    def add_correct(self, device: int, position: int) -> None:
        self._correct[device] = self._correct.get(device, 0) | (1 << position)

    def add_wrong(self, device: int, position: int) -> None:
        self._wrong.add((device, position))

    def is_correct(self, device: int, position: int) -> bool:
        return bool(self._correct.get(device, 0) & (1 << position))

    def is_wrong(self, device: int, position: int) -> bool:
        return (device, position) in self._wrong

    def truncate(self, count: int) -> None:
        """Keep only the first `count` positions. New rounds will take the later ones."""
        kept = (1 << count) - 1
        self._correct = {device: mask & kept for device, mask in self._correct.items()}
        self._wrong = {(device, position) for device, position in self._wrong if position < count}

    def state(self) -> list[tuple[int, str]]:
        return [(device, f"{mask:x}") for device, mask in sorted(self._correct.items())]


class StatelessSearch:
    """One search for the first wrong reply of some devices.

    Args:
        devices: The ids of the devices.
        recompute: Recomputes a device's reply at a position; returns None if it has none there.
        settled: The results of the audits.
        confirmation: Checks the server after a mismatch.
    """

    def __init__(
        self,
        devices: Sequence[int],
        recompute: Callable[[int, int], RecomputedReply | None],
        settled: SettledReplies,
        confirmation: Confirmation,
    ) -> None:
        self._devices = devices
        self._recompute = recompute
        self._settled = settled
        self._confirmation = confirmation
        self._count = 0

    def run(self, length: int) -> Generator[None, None, SearchResult]:
        """Search a history of this length, and yield after each recomputation.

        Raises:
            RoundError: The server is faulty.
        """
        for position in range(length):
            if any(self._settled.is_wrong(device, position) for device in self._devices):
                return SearchResult(position, self._count)
            for device in self._devices:
                if self._settled.is_correct(device, position):
                    continue
                if self._is_wrong(device, position):
                    return SearchResult(position, self._count)
                yield
        return SearchResult(None, self._count)

    def _is_wrong(self, device: int, position: int) -> bool:
        reply = self._recompute(device, position)
        if reply is None:
            return False
        self._count += 1
        if not reply.is_wrong:
            return False

        self._confirmation.check_server(reply.subsets)
        is_confirmed = self._recompute(device, position) == reply
        if not is_confirmed:
            self._confirmation.note_miscomputation()
        return is_confirmed
