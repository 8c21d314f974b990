"""Warnings about [devices] retired."""

from collections.abc import Iterator

from comlad.config import format_ids
from comlad.errors import Notice
from comlad.experiment import Experiment


def membership_warnings(experiment: Experiment) -> Iterator[Notice]:
    """Warn if retiring devices has weakened the defense or the attack.

    Warns:
        too-few-members: So many devices are retired that f attackers can stop the run by not
            replying.
            Fix: Add devices, and raise `devices.count` until at least 3f + 1 devices are not
            retired.
        attackers-retired: Some of the configured attackers are retired, so they no longer attack.
            Fix: No action is needed if you retired them on purpose. Otherwise, list different
            devices in `devices.byzantine` in a new run.
    """
    if not experiment.has_device_data:  # only such runs can retire devices
        return

    devices = experiment.devices
    f = devices.tolerated
    if devices.member_count <= 3 * f < devices.count:
        yield Notice(
            "too-few-members",
            f"[devices] retired leaves {devices.member_count} devices, so attackers can "
            f"stop the run by not replying; f = {f} requires {3 * f + 1} devices to "
            "prevent that",
        )

    retired_attackers = experiment.byzantine.intersection(devices.retired)
    if retired_attackers and not devices.redraw:
        yield Notice(
            "attackers-retired",
            f"[devices] byzantine selects the retired ids {format_ids(retired_attackers)}, "
            "which no longer attack; f stays the same",
            devices=tuple(sorted(retired_attackers)),
        )
