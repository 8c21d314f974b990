"""The text of the event `ScriptVersionsDiffer`, which simulations and the summary also show."""

from collections import defaultdict
from collections.abc import Mapping

from comlad.errors import Notice, join_names
from comlad.rounds.device_settings import Devices
from comlad_server.records.device_review import MAX_DESCRIBED, name_devices


def describe_versions(versions: Mapping[int, str], devices: Devices) -> Notice | None:
    """Warn if the script versions, by device id, differ; otherwise return None.

    The rarest version comes first. It need not be the wrong one, and a device can claim any.
    """
    devices_by_version = defaultdict(list)
    for device, version in sorted(versions.items()):
        if version:
            devices_by_version[version].append(device)
    if len(devices_by_version) < 2:
        return None

    rarest_first = sorted(devices_by_version, key=lambda version: len(devices_by_version[version]))
    groups = [
        f"{version} on {name_devices(devices_by_version[version], devices)}"
        for version in rarest_first
    ]
    text = (
        f"the devices report different versions of the script: "
        f"{join_names(groups, MAX_DESCRIBED)}; "
        "compare the scripts before you trust the model or the site metrics"
    )
    named = sorted(device for device, version in versions.items() if version)
    return versions_notice(text, named)


def versions_notice(text: str, devices: list[int]) -> Notice:
    """The warning that several versions of a script take part in a run.

    Warns:
        script-versions-differ: The devices report different versions of the training script, or a
            device's script has changed during the run.
            Fix: Compare the scripts before you trust the model or the site metrics.
    """
    return Notice("script-versions-differ", text, tuple(devices))
