"""The coordinator decides whose updates count in a round, and when the round closes.

It does no I/O. Its caller, the *driver*, is the gRPC server or the in-process engine. The driver
passes each input with the current time, and performs the actions that the coordinator returns:

    while MayOpen() not in coordinator.handle(Tick(), now):
        ...                     # pass on inputs until coordinator.next_wakeup()
    cohort = coordinator.open(round)
    actions = coordinator.handle(Planned(), now)                # Send
    while MayClose() not in coordinator.handle(Tick(), now):
        ...                     # pass on inputs until coordinator.next_wakeup()
    tally = coordinator.close()

After the last round, a server sends `Published`, and waits in the same way for `MayFinish`.

Other code may read the `Cohort` (the devices of one round) and the `Roster` (the facts that outlast
a round), but can change them only by sending an input. Throughout this package, f is the number of
Byzantine devices to tolerate, and a process is the tuple of the ids of the devices that it runs.

The rule in `_account.py` limits the three waits: for the start, for a round to close, and for the
final model. They keep the promises in docs/concepts/threat-model.md.
"""

from comlad_server.coordinator._cohort import Cohort, ReplyStatus
from comlad_server.coordinator._coordinator import Coordinator
from comlad_server.coordinator._exchanges import SILENCE_S, Exchange
from comlad_server.coordinator._membership import Membership
from comlad_server.coordinator._tally import Tally, TallyPolicy, TooFew
from comlad_server.coordinator.inputs import Process
from comlad_server.coordinator.outputs import Action

__all__ = [
    "SILENCE_S",
    "Action",
    "Cohort",
    "Coordinator",
    "Exchange",
    "Membership",
    "Process",
    "ReplyStatus",
    "Tally",
    "TallyPolicy",
    "TooFew",
]
