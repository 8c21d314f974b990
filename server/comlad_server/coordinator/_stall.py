"""The devices without which a run cannot make a step. A stall is only reported, and ends no wait.

A device is *silent* if it is connected and owes a reply, but has missed two `Working` messages in a
row. A run is *stalled* if the open round would have too few updates even after the replies of all
devices that are neither disconnected nor silent. Between rounds, it is stalled if too few devices
are connected for the next round to open.

A slow device does not stall a run, and neither does an absent device that the run can spare.
Attackers can therefore cause a stall only if the run really needs their updates.
"""

from bisect import bisect_left
from collections.abc import Callable, Mapping, Sequence, Set
from typing import NamedTuple

from comlad_server.coordinator._cohort import Cohort
from comlad_server.coordinator._tally import TallyPolicy


class Stall(NamedTuple):
    """The run needs at least `needed` of these disconnected or silent `devices`."""

    devices: list[int]
    needed: int
    reason: str


def stall_in_round(
    cohort: Cohort, policy: TallyPolicy, samples: Mapping[int, int], responsive: Set[int]
) -> Stall | None:
    """Return the stall of a round whose `responsive` devices are all expected to send updates."""
    too_few = policy.shortfall_despite(cohort, samples, responsive)
    if too_few is None:
        return None
    absent = cohort.unanswered - responsive
    if not absent:  # its updates were rejected or declined, which no device can repair
        return None

    required = absent & set(policy.devices.always_await)
    # With the heaviest devices first, no smaller group than the one found can suffice.
    others = sorted(absent - required, key=lambda device: samples.get(device, 0), reverse=True)

    def suffices(count: int) -> bool:
        expected = {*responsive, *required, *others[:count]}
        return policy.shortfall_despite(cohort, samples, expected) is None

    count = _fewest(suffices, others)
    named = absent if count else required
    return Stall(sorted(named), len(required) + count, too_few.reason)


def stall_between_rounds(
    policy: TallyPolicy, absent: list[int], excluded_count: int
) -> Stall | None:
    """Return the stall of a run whose next round cannot open."""
    if not absent:
        return None
    available_count = policy.devices.member_count - len(absent) - excluded_count

    def suffices(count: int) -> bool:
        return policy.can_draw(available_count + count, excluded_count)

    return Stall(absent, _fewest(suffices, absent), "too few devices are connected for a round")


def _fewest(suffices: Callable[[int], bool], devices: Sequence[int]) -> int:
    """The smallest number of these devices that suffices; all of them if no number does."""
    return bisect_left(range(len(devices)), True, key=suffices)
