"""Hooks whose decisions are recorded with each round, so that a replay can repeat them."""

from collections.abc import Iterable, Sequence

from comlad_server.records._round_record import Participation
from comlad_server.rounds import RoundHook


class ReplayableHook(RoundHook):
    """A round hook that has its own fields in `Participation`."""

    def add_to(self, participation: Participation) -> Participation:
        """Return the last closed round's participation with this hook's fields set."""
        return participation

    def preview(self, recorded: Sequence[Participation]) -> None:
        """See the participation in all rounds, once before a replay."""

    def replay(self, recorded: Participation) -> None:
        """See the participation in a replayed round, which has just opened."""


def replayable(hooks: Iterable[RoundHook]) -> list[ReplayableHook]:
    """The replayable hooks of a run, in their order."""
    return [hook for hook in hooks if isinstance(hook, ReplayableHook)]
