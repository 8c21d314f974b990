"""The history filter's state, across restarts, absences and changes of membership."""

from collections.abc import Callable, Collection

from comlad.algorithms.aggregation import states_from_arrays
from comlad.rounds.plan import ServerState
from comlad_server.training.session import Session

_Histories = dict[int, bytes]


class HistoryOracle:
    """Checks the states and the key of any aggregator that has states."""

    def __init__(self, violate: Callable[[str], None]) -> None:
        self._violate = violate
        # By round. A resumed server overwrites the rounds that it repeats.
        self._at_start: dict[int, _Histories] = {}
        self._key: bytes | None = None

    def opened(self, session: Session) -> None:
        if not session.method.aggregator.aggregation.uses_state:
            return
        round = session.state.round
        if session.method.secret_key is None:
            self._violate("the key derives from the seed, although the devices are remote")
        if round == 0:
            self._key = session.method.aggregator_key
            self._at_start = {0: {}}

        if session.method.aggregator_key != self._key:
            self._violate(f"round {round} has a different key than the earlier rounds")
        if _histories(session.state) != self._at_start[round]:
            self._violate(f"round {round} starts without the histories of the round before it")

    def closed(self, state: ServerState, counted: Collection[int], *, has_stepped: bool) -> None:
        if self._key is None:
            return
        before = self._at_start[state.round - 1]
        after = _histories(state)
        self._at_start[state.round] = after

        for device in (before.keys() | after.keys()).difference(counted):
            if before.get(device) != after.get(device):
                self._violate(f"the history of the absent device {device} has changed")
        if has_stepped and not after.keys() >= set(counted):
            self._violate(f"only the devices {sorted(after)} of {counted} have a history")


def _histories(state: ServerState) -> _Histories:
    states = states_from_arrays(state.aggregator_state)
    return {device: history.tobytes() for device, history in states.items()}
