"""A server whose audits compute wrong results."""

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest

from comlad.rounds.device import DeviceGroup, DeviceRound, run_devices
from comlad.rounds.plan import Assignment

# Receives the device id, the round and the first data subset of a recomputation.
IsWrong = Callable[[int, int, int], bool]


def miscompute(patch: pytest.MonkeyPatch, is_wrong: IsWrong, *modules: str) -> None:
    """Make some recomputations wrong, by default both in audits and in searches of the history."""

    def recompute(group: DeviceGroup, assignment: Assignment, states: Any) -> DeviceRound:
        subset = int(assignment.task_subsets(group.method.coding)[0, 0])
        if is_wrong(group.devices[0], assignment.round, subset):
            assignment = replace(assignment, model=assignment.model + 1)
        return run_devices(group, assignment, states)

    for module in modules or ("verifier", "history"):
        patch.setattr(f"comlad_server.audit.{module}.run_devices", recompute)


def at_first(count: int, device: int, round: int) -> IsWrong:
    """Select the first `count` recomputations of one reply."""
    remaining = [True] * count

    def is_wrong(recomputed_device: int, recomputed_round: int, _: int) -> bool:
        is_reply = (recomputed_device, recomputed_round) == (device, round)
        return is_reply and bool(remaining) and remaining.pop()

    return is_wrong
