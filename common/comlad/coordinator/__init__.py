"""The coordinator decides who counts in a round, and when the round closes. It does no I/O.

A driver passes events and the current time to it, and performs the actions that come back:

    while MayOpen() not in coordinator.handle(Tick(), now):
        ...                     # pass on events until coordinator.next_wakeup()
    cohort = coordinator.open(round)
    actions = coordinator.handle(Planned(), now)                # Send
    while MayClose() not in coordinator.handle(Tick(), now):
        ...                     # pass on events until coordinator.next_wakeup()
    tally = coordinator.close()

After the last round, a server sends `Published`, and waits in the same way for `MayFinish`.

The gRPC server and the in-process engine are such drivers. Everybody else may read the `Cohort` and
the `Roster`, and changes them only by sending an event.

Read `events.py` first, then `_coordinator.py`. The policies are in `_tally.py` (quorum, f and
weights), `_closing.py` (deadlines), `_stragglers.py`, `_start.py` and `_final.py`. They keep the
promises in docs/concepts/threat-model.md.
"""

from comlad.coordinator import events
from comlad.coordinator._cohort import CacheView, Cohort, ReplyStatus
from comlad.coordinator._coordinator import Coordinator
from comlad.coordinator._exchanges import SILENCE_S, Exchange
from comlad.coordinator._roster import Roster
from comlad.coordinator._settings import Devices, draw_participants
from comlad.coordinator._tally import Tally, TallyPolicy, TooFew
from comlad.coordinator._timers import ExponentialBackoff, ProgressTimer
from comlad.coordinator.events import Action, Process

__all__ = [
    "SILENCE_S",
    "Action",
    "CacheView",
    "Cohort",
    "Coordinator",
    "Devices",
    "Exchange",
    "ExponentialBackoff",
    "Process",
    "ProgressTimer",
    "ReplyStatus",
    "Roster",
    "Tally",
    "TallyPolicy",
    "TooFew",
    "draw_participants",
    "events",
]
