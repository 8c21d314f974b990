"""The warning about devices with far less influence than their weight suggests."""

from collections.abc import Iterator, Mapping

from comlad.errors import Notice, join_names
from comlad_server.records.device_review import MAX_DESCRIBED, DeviceReview, name_devices
from comlad_server.records.device_updates import DeviceUpdates

# An ignored device has less than this fraction of its expected influence.
_MIN_INFLUENCE = 0.2
# An aggregator such as Krum can miss a device by chance, but hardly after this many chances.
_MIN_CHANCES = 5.0
# Updates with a higher relative norm would dominate the mean.
_MAX_ORDINARY_NORM = 4.0


def ignored_device_warnings(review: DeviceReview) -> list[Notice]:
    """Name the honest devices that the aggregator has almost ignored.

    Warns:
        devices-ignored: The aggregator has almost ignored some devices, so the model may be worse
            on their data.
            Fix: Evaluate the model on their data. Lower `devices.tolerate` if you expect fewer
            attackers.
    """
    devices = _comparable_devices(review)
    # Next to a huge update, all others are expected to have no influence, so also compare them
    # without it.
    ordinary = {
        device: updates
        for device, updates in devices.items()
        if (updates.norm or 0) <= _MAX_ORDINARY_NORM
    }
    expected = dict(_find_ignored(devices)) | dict(_find_ignored(ordinary))
    if not expected:
        return []

    ignored = tuple(sorted(expected))
    steps = review.totals.by_device.updates.steps
    shares = [
        f"{devices[device].influence / steps:.1%} instead of {expected[device] / steps:.1%}"
        for device in ignored
    ]
    text = (
        f"the aggregator has almost ignored {name_devices(ignored, review.devices)}, so the "
        f"model may be worse on the data there: influence {join_names(shares, MAX_DESCRIBED)}"
    )
    return [Notice("devices-ignored", text, devices=ignored)]


def _comparable_devices(review: DeviceReview) -> dict[int, DeviceUpdates]:
    """The measured updates of the honest devices whose data no other device trains on."""
    coding = review.experiment.get("coding", {})
    shares_data = coding.get("load", 1) != 1 or coding.get("tasks", "fixed") != "fixed"
    # If the attackers are redrawn, the updates of any device may include attacks.
    if shares_data or (review.devices.redraw and review.devices.byzantine_count):
        return {}

    # A trusted device supplies a reference, so its influence is not comparable.
    trusted = review.experiment.get("aggregator", {}).get("trusted")
    honest = set(review.participating) - review.attackers - {trusted}
    return {
        record.device: record.sums.updates
        for record in review.totals.by_device
        if record.device in honest and record.sums.updates.is_measured
    }


def _find_ignored(devices: Mapping[int, DeviceUpdates]) -> Iterator[tuple[int, float]]:
    """Yield each ignored device with its expected sum of influences."""
    total = sum(updates.influence for updates in devices.values())
    mean_total = sum(updates.mean_influence for updates in devices.values())
    total_weight = sum(updates.weight for updates in devices.values())
    if mean_total == 0:
        return
    for device, updates in devices.items():
        # Even the mean gives small updates less than their weight. Large ones deserve no more.
        expected = total * min(updates.mean_influence / mean_total, updates.weight / total_weight)
        if updates.chances >= _MIN_CHANCES and updates.influence < _MIN_INFLUENCE * expected:
            yield device, expected
