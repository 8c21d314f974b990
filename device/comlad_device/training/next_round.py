"""Train the next round before its plan arrives, in a run with [devices] overlap.

Training ahead changes only when a reply is computed; the stage `OverlappedStart` defines
the reply itself. It assumes that the server accepts the reply in transit. Otherwise the work is
lost, and the device trains the round again, which can make it late once more. To break that cycle,
a device trains ahead only if the server has accepted its reply to the previous round.
"""

from collections.abc import Sequence

import numpy as np

from comlad.algorithms.compression import Payload
from comlad.rounds.device import DeviceGroup
from comlad.rounds.plan import Assignment, LastAccepted
from comlad.rounds.stages.local_update import LocalResult
from comlad.rounds.stages.method import DeviceMethod
from comlad.rounds.states import DeviceStates


def slots_ahead(
    method: DeviceMethod, assignment: Assignment, payloads: Sequence[Payload | None], rounds: int
) -> list[int]:
    """Return the slots that train the next round while these payloads are in transit.

    `rounds` is the number of rounds of the run.
    """
    if not method.start.overlaps or assignment.round + 1 >= rounds:
        return []

    assert assignment.last_accepted is not None  # devices that overlap have state
    return [
        slot
        for slot, accepted in enumerate(assignment.last_accepted)
        if payloads[slot] is not None and accepted.next_round == assignment.round
    ]


def next_assignment(assignment: Assignment, slots: Sequence[int]) -> Assignment:
    """Predict the part of the next round's plan that these slots need for training."""
    subsets = assignment.subsets
    next_round = assignment.round + 1
    return Assignment(
        round=next_round,
        plan_id=0,
        model=np.empty(0),  # the devices start from their states
        permutation=assignment.permutation,
        tasks=assignment.tasks[list(slots)],
        subsets=None if subsets is None else subsets[list(slots)],
        last_accepted=(LastAccepted(next_round),) * len(slots),
    )


@np.errstate(over="ignore", invalid="ignore")
def train_ahead(
    group: DeviceGroup, assignment: Assignment, states: DeviceStates
) -> LocalResult | None:
    """Run the local update of a predicted round, for the argument `trained` of `device_messages`.

    Scripts are only started. They keep their own results, so None is returned at once.
    """
    local = group.method.local
    before = [states[device].estimator for device in group.devices]
    batch = group.method.start.add_to(group.tasks(assignment), before)
    if local.start_in_background(batch, before):
        return None
    return group.attacker(group, assignment, states).compute(local, batch, before)
