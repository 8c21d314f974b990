"""Describe a change of membership when it takes effect."""

from comlad.errors import Notice
from comlad.rounds import Devices
from comlad_server.records import MembershipChange, describe_membership_change


def membership_warnings(change: MembershipChange, devices: Devices) -> list[Notice]:
    """Describe a change and its effect on the quorum, given the settings after the change.

    Warns:
        membership-changed: The resumed run has added or retired devices.
            Fix: No action is needed if the change is intended. Check that `devices.tolerate` suits
            the new number of devices.
        quorum-no-longer-all: The quorum used to require every device, but devices have been added.
            Fix: To keep requiring all devices, raise `devices.quorum`.
    """
    remaining = f"the run has {devices.member_count} devices, and f = {devices.tolerated}"
    notices = [Notice("membership-changed", f"{describe_membership_change(change)}; {remaining}")]

    earlier_count = devices.member_count - len(change.added) + len(change.retired)
    if devices.quorum == earlier_count < devices.participants:
        notices.append(
            Notice(
                "quorum-no-longer-all",
                f"[devices] quorum = {devices.quorum} no longer requires every device; to "
                f"require all, set it to {devices.participants}",
            )
        )
    return notices
