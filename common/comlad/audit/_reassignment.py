"""Give the subsets that have been missing to the devices that reply.

Each device and each subset has a score: its number of missing or rejected replies, with exponential
decay. The least reliable device gets the subset that has been missed least, and so on. A device
that withholds a class therefore stops being assigned that class, and all subsets take turns at a
device that is silent or excluded. The decay limits how long an attacker profits from having been
reliable, or from having made a subset look well covered.
"""

from collections.abc import Collection, Mapping
from dataclasses import replace

import numpy as np

from comlad.rounds import Cohort, HookState, Roster, RoundHook, RoundPlan, ServerState

_DECAY = 0.9
# Smaller scores become 0, so that devices get their own subsets back 44 rounds after one miss.
_FORGOTTEN = 0.01


class Reassignment(RoundHook):
    """Changes the permutation of runs in which each device computes one subset.

    `copies` are the subsets that only repeat data, and need no substitute.
    """

    name = "reassignment"

    def __init__(
        self, roster: Roster, copies: Collection[int], saved: HookState | None = None
    ) -> None:
        self._roster = roster
        self._copies = list(copies)
        zeros = np.zeros(roster.devices.count)
        self._scores = saved.arrays if saved else {"devices": zeros, "subsets": zeros}

    def opened(self, plan: RoundPlan, state: ServerState, cohort: Cohort) -> RoundPlan:
        self._cohort = cohort
        return self.reassigned(plan)

    def closed(self, state: ServerState, distances: Mapping[int, float]) -> None:
        cohort = self._cohort
        missing = cohort.missing.difference(self._roster.busy)
        self.missed({*missing, *cohort.rejected, *cohort.excluded})

    def state(self) -> HookState:
        return HookState({}, self._scores)

    def reassigned(self, plan: RoundPlan) -> RoundPlan:
        """The plan of the next round. Reliable devices keep their subsets as far as possible."""
        assert plan.permutation is not None
        self._held = held = plan.permutation[plan.tasks]  # the subset of each device
        if not self._scores["devices"].any():
            return plan
        movable = np.flatnonzero(~np.isin(held, self._copies))
        scores = self._scores["devices"][movable]
        debts = self._scores["subsets"][held[movable]]
        count = np.count_nonzero(scores)
        unreliable = movable[np.argsort(-scores, kind="stable")[:count]]
        donors = movable[np.lexsort((-scores, debts))[:count]]  # they hold the least missed subsets
        self._held = held.copy()
        permutation = np.empty_like(held)
        self._held[unreliable] = held[donors]
        self._held[np.setdiff1d(donors, unreliable)] = held[np.setdiff1d(unreliable, donors)]
        permutation[plan.tasks] = self._held
        return replace(plan, permutation=permutation)

    def missed(self, devices: Collection[int]) -> None:
        """Update the scores with the devices that contributed nothing to the last plan."""
        if not devices and not self._scores["devices"].any():  # as in most rounds
            return
        scores = {name: _DECAY * old * (old >= _FORGOTTEN) for name, old in self._scores.items()}
        scores["devices"][[*devices]] += 1
        scores["subsets"][self._held[[*devices]]] += 1
        self._scores = scores
