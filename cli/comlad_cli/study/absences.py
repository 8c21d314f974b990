"""Find the honest devices that a networked run had to do without.

Only the server's records count. A host may report a crash that cost no reply, or hide one that did.
"""

from collections.abc import Iterable, Mapping
from typing import Any

from comlad.config.arguments import describe_devices
from comlad.rounds.device_settings import Devices
from comlad.rounds.roles import byzantine_devices
from comlad_server.records.reader import saved_devices
from comlad_server.records.round_record import RoundRecord


def describe_absences(experiment: Mapping[str, Any], records: Iterable[RoundRecord]) -> str:
    """Name the honest devices that have missed rounds; empty if the experiment explains that.

    Args:
        experiment: The tables that the run has saved.
    """
    if "network" in experiment:  # its outages and slow links are a part of the experiment
        return ""

    settings = saved_devices(experiment)
    devices: set[int] = set()
    round_count = 0
    incomplete_count = 0
    for record in records:
        round_count += 1
        if absent := _absent_devices(settings, experiment["seed"], record):
            devices |= absent
            incomplete_count += 1
    if not devices:
        return ""

    names = describe_devices(devices)
    return f"replies of {names} are missing from {incomplete_count} of {round_count} rounds"


def _absent_devices(settings: Devices, seed: int, record: RoundRecord) -> set[int]:
    """The honest devices that a round lacks, although the experiment has not left them out."""
    participation = record.participation
    absent = set(participation.rejected)
    if settings.grace is None:  # a grace period leaves out stragglers on purpose
        absent |= participation.missing

    # With `per_round`, a disconnected device is never drawn, so it is not among the missing ones.
    accepted = participation.accepted_view(settings.count)
    for device, failure in record.failures.items():
        if failure.reason.is_absence and device not in accepted:
            absent.add(device)

    if not absent:
        return absent
    return absent - byzantine_devices(settings, seed, record.round)
