"""Checks that point at a device that may be broken, or that the aggregator has ignored.

They look for accidents. A careful attacker passes them all, and an honest device with unusual data
can fail one, so a result never excludes a device. `python -m bench.broken_sites` measures how often
they are right; see lab/studies/broken-sites/README.md.
"""

import math
from collections.abc import Collection, Iterable, Iterator, Mapping
from functools import partial
from statistics import median
from typing import Any, Literal, NamedTuple

from comlad_server.records import DeviceRecords, DeviceUpdates, format_ratio

Kind = Literal["large", "small", "loss", "opposed", "worse", "ignored"]

# The limits of the relative norm of a device with the median number of samples.
_MAX_NORM = 4.0
_MIN_NORM = 0.02
# Scripts that report no sample counts may differ in size, so their upper limit is higher.
_UNKNOWN_SIZE_ALLOWANCE = 1.5
# Near convergence, most updates shrink, and a device with harder data stands out. The upper limit
# is therefore higher for a device whose norm is below a fraction of the initial median.
_SHRUNK_FRACTION = 0.75
_MAX_SHRUNK_NORM = 20.0
# The latest norms are judged only once a device has this many.
_MIN_NORM_COUNT = 3
# The highest initial loss, as a multiple of the median. Its logarithm must also exceed a multiple
# of the devices' typical deviation, because a pretrained model may suit the devices unequally.
_MAX_INITIAL_LOSS = 2.0
_MAX_LOSS_DEVIATIONS = 4.0
# Directions are judged only for devices with this many measurements in the early rounds.
_MIN_EARLY_COUNT = 10
# The least amount by which an opposed device's agreement is below that of every other device.
_MIN_AGREEMENT_GAP = 0.05
# The model is learning a device's data if its loss is below this fraction of the initial one.
_LEARNED_LOSS_RATIO = 0.5
# An honest device's loss can rise too, so a risen loss needs a second sign. These are the highest
# multiples of the initial loss with a large relative norm, and with nearly the lowest agreement.
_MAX_LOSS_RATIO = 2.5
_LARGE_NORM = 2.0
_MAX_DISAGREEING_LOSS_RATIO = 1.5
_AGREEMENT_MARGIN = 0.1
# An ignored device has less than this fraction of its expected influence.
_MIN_INFLUENCE = 0.2
# An aggregator such as Krum can miss a device by chance, but hardly after this many chances.
_MIN_CHANCES = 5.0
# Up to f unusual devices are named, or this many if f is 0. A large run may have a larger share.
_MAX_UNUSUAL_WITHOUT_F = 2
_MAX_UNUSUAL_SHARE = 0.1


class Concern(NamedTuple):
    """The result of a failed check. `evidence` states its numbers, for use in a warning."""

    kind: Kind
    evidence: str
    is_relative: bool = True  # False if the finding holds whichever devices are healthy


class Concerns(NamedTuple):
    """The results of all checks."""

    by_device: dict[int, Concern]  # one failed check of each device that is named
    has_groups: bool  # too many devices stand out to name any, and not because of `attackers`


def find_concerns(
    records: DeviceRecords,
    samples: Mapping[int, int | None],
    experiment: Mapping[str, Any],
    attackers: Collection[int] = (),
    *,
    f: int = 0,
) -> Concerns:
    """Check all devices.

    Args:
        records: The records of the run's devices.
        samples: The sample count, or None, of each device that still takes part.
        experiment: The tables of the run's experiment.
        attackers: The simulated attackers, which are meant to stand out and to be ignored.
        f: The number of attackers that the run tolerates.
    """
    # A trusted device supplies a reference, so neither its size nor its influence is comparable.
    aggregator = experiment.get("aggregator", {})
    trusted = aggregator.get("trusted")
    all_updates = {record.device: record.sums.updates for record in records}
    devices = {
        device: updates
        for device, updates in all_updates.items()
        if updates.is_measured and device in samples and device != trusted
    }

    concerns: dict[int, Concern] = {}
    has_groups = False
    concerns.update(_high_initial_losses(all_updates, devices))
    uses_scripts = has_script_problem(experiment)
    initial_norm = records.updates.initial_norm or 0
    unusual_norms = partial(
        _unusual_norms, samples=samples, initial_norm=initial_norm, uses_scripts=uses_scripts
    )
    honest = {device: updates for device, updates in devices.items() if device not in attackers}
    has_unusual_loss = not concerns.keys().isdisjoint(honest)
    by_norm = dict(unusual_norms(devices))
    concerns.update(by_norm)
    doubtful = (by_norm.keys() & honest) - dict(unusual_norms(devices, f=f)).keys()
    unexplained = {device: concerns[device] for device in concerns.keys() & honest}
    has_groups = _form_groups(unexplained, doubtful, device_count=len(devices), f=f)
    # If a broken device dominates the aggregate, a healthy one can seem opposed. The same
    # holds for Krum, whose aggregate is a single update.
    if not concerns and aggregator.get("kind") != "krum":
        concerns.update(_opposed_device(devices))
    # With a gradient code, a device's losses may belong to different subsets.
    if not concerns and _keeps_data_apart(experiment):
        concerns.update(_device_with_risen_loss(devices))

    if _keeps_data_apart(experiment):
        unusual = {*concerns, *attackers}
        ordinary = {device: updates for device, updates in devices.items() if device not in unusual}
        concerns.update(_ignored_devices(ordinary, records.updates.steps))
    if has_groups:
        concerns = {device: each for device, each in concerns.items() if not each.is_relative}
    if has_groups and attackers:
        # The attackers may have moved the median, so compare the honest devices with their own.
        has_groups = has_unusual_loss or any(unusual_norms(honest, f=1))
    return Concerns(dict(sorted(concerns.items())), has_groups)


def _form_groups(
    concerns: Mapping[int, Concern], doubtful: Collection[int], *, device_count: int, f: int
) -> bool:
    """Return True if the devices that stand out may as well be the healthy ones.

    Args:
        concerns: The failed checks, by device id.
        doubtful: The devices that may stand out only because f attackers have moved the median.
        device_count: The number of devices that were compared.
        f: The number of attackers that the run tolerates.
    """
    unusual_count = sum(concern.is_relative for concern in concerns.values())
    limit = max(f or _MAX_UNUSUAL_WITHOUT_F, _MAX_UNUSUAL_SHARE * device_count)
    return unusual_count > limit or len(doubtful) > 1


def _unusual_norms(
    devices: Mapping[int, DeviceUpdates],
    samples: Mapping[int, int | None],
    initial_norm: float,
    *,
    uses_scripts: bool,
    f: int = 0,
) -> Iterator[tuple[int, Concern]]:
    """Find large and small updates. With `f`, they must stand out without any f other devices."""
    latest = _median_range([updates.norm for updates in devices.values()], f)
    first = _median_range([updates.first_norm for updates in devices.values()], f)
    counts = [count for count in samples.values() if count]
    median_count = median(counts) if counts else 1
    for device, updates in devices.items():
        if updates.norm is None:
            continue
        # A larger device may take proportionally more steps. A smaller one has noisier gradients.
        size = (samples[device] or median_count) / median_count
        allowance = max(size, size**-0.5)
        if uses_scripts and not counts:
            allowance = _UNKNOWN_SIZE_ALLOWANCE
        has_shrunk = updates.last_norm < _SHRUNK_FRACTION * initial_norm
        upper_limit = allowance * latest.high * (_MAX_SHRUNK_NORM if has_shrunk else _MAX_NORM)
        lower_limit = _MIN_NORM * latest.low * min(size, size**-0.5)
        first_limit = allowance * first.high * _MAX_NORM

        is_established = len(updates.norms) >= _MIN_NORM_COUNT
        if is_established and updates.norm > upper_limit:
            yield device, Concern("large", f"its updates are {_compared(updates.norm)}")
        elif is_established and updates.norm == 0:
            yield device, Concern("small", "its updates are zero", is_relative=False)
        elif is_established and updates.norm < lower_limit:
            yield device, Concern("small", f"its updates are only {_compared(updates.norm)}")
        elif updates.first_norm is not None and updates.first_norm > first_limit:
            # A huge update can change the model so much that the later ones look ordinary.
            yield device, Concern("large", f"its first update was {_compared(updates.first_norm)}")


class _MedianRange(NamedTuple):
    low: float = 1.0
    high: float = 1.0


def _median_range(relative_norms: Iterable[float | None], f: int) -> _MedianRange:
    """The median relative norm without the f largest norms, and without the f smallest."""
    ascending = sorted(norm for norm in relative_norms if norm is not None)
    if not 0 < f < len(ascending):
        return _MedianRange()
    return _MedianRange(low=min(median(ascending[:-f]), 1), high=max(median(ascending[f:]), 1))


def _high_initial_losses(
    all_updates: Mapping[int, DeviceUpdates], devices: Collection[int]
) -> Iterator[tuple[int, Concern]]:
    """Find wrongly scaled inputs, which an optimizer such as Adam hides from the norms."""
    losses = {
        device: updates.initial_loss
        for device, updates in all_updates.items()
        if updates.initial_loss is not None
    }
    logarithms = {device: math.log(loss) for device, loss in losses.items() if loss > 0}
    if len(logarithms) < max(len(losses), 3):  # ratios require positive losses
        return
    center = median(logarithms.values())
    deviation = median(abs(logarithm - center) for logarithm in logarithms.values())
    limit = center + max(math.log(_MAX_INITIAL_LOSS), _MAX_LOSS_DEVIATIONS * deviation)

    for device, logarithm in logarithms.items():
        if device in devices and logarithm > limit:
            evidence = (
                f"it reported a loss of {losses[device]:.3g} for the initial model, but the "
                f"median is {math.exp(center):.3g}"
            )
            yield device, Concern("loss", evidence)


def _opposed_device(devices: Mapping[int, DeviceUpdates]) -> Iterator[tuple[int, Concern]]:
    """Find the device that agrees least with the others, if the aggregate did not follow it either.

    With non-IID data, all devices disagree somewhat. The gap to the next device must therefore
    exceed the device's alignment with the aggregate, which is positive for a device that the model
    learns.
    """
    agreements = _early_agreements(devices)
    if len(agreements) < 3:
        return
    lowest, next_lowest, *_ = sorted(agreements, key=agreements.__getitem__)
    gap = agreements[next_lowest] - agreements[lowest]
    alignment = devices[lowest].early_alignment / devices[lowest].early_count
    loss_ratio = devices[lowest].loss_ratio
    is_learned = loss_ratio is not None and loss_ratio < _LEARNED_LOSS_RATIO

    if gap > max(alignment, _MIN_AGREEMENT_GAP) and not is_learned:
        evidence = (
            "its early updates disagreed with those of the other devices (cosine similarity "
            f"{agreements[lowest]:.2f}; the median is {median(agreements.values()):.2f})"
        )
        yield lowest, Concern("opposed", evidence)


def _device_with_risen_loss(devices: Mapping[int, DeviceUpdates]) -> Iterator[tuple[int, Concern]]:
    """Find the device on whose data the model got worse, while it improved elsewhere."""
    agreements = _early_agreements(devices)
    ratios = {device: ratio for device in agreements if (ratio := devices[device].loss_ratio)}
    if len(ratios) < 3 or median(ratios.values()) >= 1:
        return
    worst = max(ratios, key=ratios.__getitem__)
    disagrees = agreements[worst] < min(agreements.values()) + _AGREEMENT_MARGIN
    is_large = (devices[worst].norm or 0) > _LARGE_NORM
    limit = _MAX_DISAGREEING_LOSS_RATIO if disagrees else _MAX_LOSS_RATIO

    if (disagrees or is_large) and ratios[worst] > limit:
        evidence = (
            f"its loss rose from {devices[worst].initial_loss:.3g} to "
            f"{devices[worst].early_loss:.3g} in the early rounds, while that of most devices fell"
        )
        yield worst, Concern("worse", evidence)


def _early_agreements(devices: Mapping[int, DeviceUpdates]) -> dict[int, float]:
    """The mean agreement in the early rounds, for the devices with enough measurements."""
    return {
        device: updates.early_agreement / updates.early_count
        for device, updates in devices.items()
        if updates.early_count >= _MIN_EARLY_COUNT
    }


def _ignored_devices(
    devices: Mapping[int, DeviceUpdates], steps: int
) -> Iterator[tuple[int, Concern]]:
    """Compare only ordinary devices, because a huge update would dominate the mean."""
    total = sum(updates.influence for updates in devices.values())
    mean_total = sum(updates.mean_influence for updates in devices.values())
    total_weight = sum(updates.weight for updates in devices.values())
    if mean_total == 0:
        return
    for device, updates in devices.items():
        # Even the mean gives small updates less than their weight. Large ones deserve no more.
        expected = total * min(updates.mean_influence / mean_total, updates.weight / total_weight)
        if updates.chances >= _MIN_CHANCES and updates.influence < _MIN_INFLUENCE * expected:
            evidence = f"{updates.influence / steps:.1%} instead of {expected / steps:.1%}"
            yield device, Concern("ignored", evidence, is_relative=False)


def has_script_problem(experiment: Mapping[str, Any]) -> bool:
    """Return True if the devices run the user's training script."""
    return bool(experiment.get("problem", {}).get("kind") == "script")


def _keeps_data_apart(experiment: Mapping[str, Any]) -> bool:
    """Return False if a gradient code lets several devices train on the same data."""
    coding = experiment.get("coding", {})
    return bool(coding.get("load", 1) == 1 and coding.get("tasks", "fixed") == "fixed")


def _compared(relative_norm: float) -> str:
    return f"{format_ratio(relative_norm)} times as large as the median"
