"""Give the subsets that have been missing to the devices that reply.

Each device and each subset has a score: its number of missing or rejected replies, discounted in
every round by a forgetting factor. The least reliable device gets the subset that has been missed
least, and so on. A device that withholds a class therefore stops being assigned that class, and all
subsets take turns at a device that is silent or excluded. The forgetting factor limits how long an
attacker profits from having been reliable, or from having made a subset look well covered.
"""

from collections.abc import Collection, Mapping
from dataclasses import replace

import numpy as np

from comlad.rounds.plan import RoundPlan, ServerState
from comlad_server.coordinator import Cohort
from comlad_server.training.hooks import HookState, RoundHook

_FORGETTING_FACTOR = 0.9
# Smaller scores become 0, so that devices get their own subsets back 44 rounds after one miss.
_MIN_SCORE = 0.01


class Reassignment(RoundHook):
    """Changes the permutation of runs in which each device computes one subset.

    Args:
        count: N, the number of devices.
        copies: The subsets that only repeat data, and need no substitute.
        saved: This hook's state from a checkpoint; None for a new run.
    """

    name = "reassignment"

    def __init__(self, count: int, copies: Collection[int], saved: HookState | None = None) -> None:
        self._copies = list(copies)
        zeros = np.zeros(count)
        self._scores = saved.arrays if saved else {"devices": zeros, "subsets": zeros}

    def opened(self, plan: RoundPlan, state: ServerState, cohort: Cohort) -> RoundPlan:
        self._cohort = cohort
        return self.reassigned(plan)

    def closed(self, state: ServerState, distances: Mapping[int, float]) -> None:
        cohort = self._cohort
        self.missed({*cohort.missing, *cohort.rejected, *cohort.excluded})

    def state(self) -> HookState:
        return HookState({}, self._scores)

    def reassigned(self, plan: RoundPlan) -> RoundPlan:
        """The plan of the next round. Reliable devices keep their subsets as far as possible."""
        assert plan.permutation is not None
        planned_subsets = plan.permutation[plan.tasks]  # by device id
        self._assigned_subsets = planned_subsets
        if not self._scores["devices"].any():
            return plan

        movable = np.flatnonzero(~np.isin(planned_subsets, self._copies))
        device_scores = self._scores["devices"][movable]
        subset_scores = self._scores["subsets"][planned_subsets[movable]]
        unreliable_count = np.count_nonzero(device_scores)

        least_reliable_first = np.argsort(-device_scores, kind="stable")
        unreliable = movable[least_reliable_first[:unreliable_count]]
        # Donors hold the least missed subsets. Ties go to the less reliable device.
        least_missed_first = np.lexsort((-device_scores, subset_scores))
        donors = movable[least_missed_first[:unreliable_count]]

        # Unreliable devices take the donors' subsets, and reliable donors take the vacated ones.
        reliable_donors = np.setdiff1d(donors, unreliable)
        vacated_subsets = planned_subsets[np.setdiff1d(unreliable, donors)]
        subsets = planned_subsets.copy()
        subsets[unreliable] = planned_subsets[donors]
        subsets[reliable_donors] = vacated_subsets
        self._assigned_subsets = subsets

        permutation = np.empty_like(subsets)
        permutation[plan.tasks] = subsets
        return replace(plan, permutation=permutation)

    def missed(self, devices: Collection[int]) -> None:
        """Update the scores with the devices that contributed nothing to the last plan."""
        if not devices and not self._scores["devices"].any():  # as in most rounds
            return

        scores = {}
        for name, previous in self._scores.items():
            scores[name] = np.where(previous >= _MIN_SCORE, _FORGETTING_FACTOR * previous, 0.0)

        device_ids = list(devices)
        scores["devices"][device_ids] += 1
        scores["subsets"][self._assigned_subsets[device_ids]] += 1
        self._scores = scores
