"""Report how often each device's update counted, and how stale it was."""

from typing import Any

from comlad.config import write_ids
from comlad.engine import Devices
from comlad.runs._totals import Totals


def device_staleness(totals: Totals, device: int) -> dict[str, Any]:
    """A device's replies, its share of the steps, and the mean age of its updates."""
    counted = totals.counted[device]
    return {
        "replies": totals.replies["accepted"][device],
        "counted": counted / max(totals.rounds - totals.skipped, 1),
        "mean": totals.staleness_sum[device] / counted if counted else None,
    }


def staleness_warnings(totals: Totals, devices: Devices) -> list[str]:
    """Warn about stragglers that counted in fewer than half of the steps, and name the fix."""
    rare, needed, warnings = totals.rarely_counted(), totals.needed_staleness, []
    if stale := [i for i in rare if needed[i] > devices.max_staleness]:
        advice = staleness_advice(max(needed[i] for i in stale), devices.max_staleness)
        warnings.append(f"{_share(stale, totals)}: {advice}")
    # Over a network, the server explains the replies that it has not received.
    pending, missing = {*totals.pending}, totals.replies["missing"]
    unheard = [i for i in rare if not needed[i] and (missing[i] or i in pending)]
    if unheard and totals.simulated_seconds is not None:
        key = "deadline_s" if devices.grace_factor is None else "grace"
        warnings.append(
            f"{_share(unheard, totals)}: the replies were too slow or absent during "
            f"{totals.simulated_seconds:,.1f} simulated seconds; set a larger [devices] {key} to "
            "wait for them, or check the speeds and absences in [network]"
        )
    return warnings


def _share(devices: list[int], totals: Totals) -> str:
    most, steps = max(totals.counted[i] for i in devices), totals.rounds - totals.skipped
    if len(devices) == 1:
        return f"device {devices[0]} counted in {most} of {steps} rounds"
    return f"devices {write_ids(devices)} counted in at most {most} of {steps} rounds"


def staleness_advice(needed: int, max_staleness: int) -> str:
    """Name the setting with which an update counts until the next one replaces it."""
    if not max_staleness:
        return (
            "the replies arrive after the grace period; raise or remove [devices] grace, or set "
            f"[devices] max_staleness = {needed} to use late replies"
        )
    return (
        f"an update is up to {needed} rounds old when the next one arrives, but it expires after "
        f"{max_staleness}; set [devices] max_staleness = {needed}"
    )
