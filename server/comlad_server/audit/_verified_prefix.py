"""Remember how far the server has reproduced the replies of a device with a private state.

A device can make the server recompute all its replies without getting banned, for example by
withholding a state. Rounds wait for that work, so later searches skip the verified replies.

A prefix is only a cache. After a restart of the server, the work is repeated.
"""

from dataclasses import dataclass, field

from comlad.algorithms.estimators import StateVectors

# The states from which an honest device may continue, keyed by `LastAccepted.next_round`. There is
# more than one key, because a device returns to its earlier state if a round is skipped.
HonestStates = dict[int, list[StateVectors]]


@dataclass(frozen=True, eq=False)
class VerifiedPrefix:
    """The first entries of the history, in which one device's replies are known to be correct.

    Attributes:
        length: The number of entries.
        positions: The entries that have a reply of the device.
        states: The states that an honest device can have after the last entry.
    """

    length: int = 0
    positions: tuple[int, ...] = ()
    states: HonestStates = field(default_factory=dict)

    def after_rollback(self, length: int) -> "VerifiedPrefix":
        """The prefix once a rollback has cut the history to this length."""
        if self.length < length:
            return self
        positions = tuple(position for position in self.positions if position < length)
        return VerifiedPrefix(length, positions, states={})  # a rollback resets every state
