"""The limits of the promises, as docs/concepts/threat-model.md states them.

The simulator draws the cases beyond these limits too. The oracles then excuse only the outcome that
the threat model names, and still check all safety promises.
"""

import math
from collections.abc import Set

from comlad.rounds import Devices

# The interval at which a device reports that it is computing, with an allowance for latency.
_HEARTBEAT_S = 11.0
_SHORTEST_ROUND_S = 10.0
_EXTENSION_S = 60.0


def honest_devices_suffice(
    devices: Devices, attackers: Set[int], *, uses_krum: bool, skipping_count: int = 0
) -> bool:
    """Return True if a round needs neither the attackers nor the honest scripts that skip it."""
    f = devices.tolerated
    needed = max(2 * f + 3 if uses_krum else 2 * f + 1, devices.required_replies)
    has_enough = devices.participants - f - skipping_count >= needed
    return has_enough and attackers.isdisjoint(devices.always_await)


def honest_devices_bound_medians(covered: Set[int], attackers: Set[int]) -> bool:
    """Return True if most of the devices that the medians of byte counts cover are honest."""
    return 2 * len(covered & attackers) < len(covered)


def wait_for_needed_device_s(devices: Devices) -> float:
    """The time for which a round is sure to wait for a computing device that it needs."""
    if devices.too_few == "wait" or devices.awaits_everybody:
        return math.inf

    first_deadline_s = devices.deadline_s or _SHORTEST_ROUND_S
    extensions_s = devices.repeats * (devices.deadline_s or _EXTENSION_S)
    if devices.too_few in ("skip", "stop"):
        return first_deadline_s
    if devices.per_round is not None:
        return devices.deadline_s or first_deadline_s + extensions_s
    if extensions_s < _HEARTBEAT_S:
        return first_deadline_s + extensions_s
    return math.inf
