"""Decide whether a resumed run may add or retire devices.

A higher [devices] count adds devices, and [devices] retired retires them. `Devices` and
`Experiment` check that enough devices remain for f. This module adds the checks that compare the
experiment with its checkpoint.
"""

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from comlad.algorithms.attacks import AttackCapabilities
from comlad.config.arguments import format_ids
from comlad.errors import ConfigError
from comlad.experiment.experiment import Experiment
from comlad.problems.datasets import weights_by_samples
from comlad.rounds.device_settings import Devices
from comlad.rounds.roles import byzantine_devices

_NEW_RUN = "begin a new run from this run's model with --start-from (in a file: start_from)"


def check_membership_change(
    experiment: Experiment, earlier_table: Mapping[str, Any], samples: Mapping[int, int]
) -> dict[str, Any]:
    """Check the change of membership since a checkpoint, if there is one.

    Args:
        experiment: The experiment that resumes.
        earlier_table: The [devices] table among the checkpoint's `fixed_settings`.
        samples: The checkpoint's sample counts, by device id.

    Returns:
        `earlier_table` with the changes that the new membership justifies.

    Raises:
        ConfigError: The change is impossible or unsafe. The message continues a sentence whose
            subject is the checkpoint.
    """
    devices = experiment.devices
    table = {**earlier_table, "count": devices.count, "retired": list(devices.retired)}
    earlier_count = earlier_table["count"]
    earlier_retired = set(earlier_table.get("retired", ()))
    if earlier_count == devices.count and earlier_retired == set(devices.retired):
        return table

    _check_is_possible(experiment, earlier_count)
    _check_ids(devices, earlier_count, earlier_retired)
    earlier = _earlier_devices(earlier_table)
    _check_same_attackers(experiment, earlier)
    check_remaining_weight(experiment, samples, context="cannot be resumed, because ")
    _check_trimming(experiment, earlier, samples)

    # These keys name or count devices, so they may follow the change.
    table["byzantine"] = _json_value(devices.byzantine)
    for key in ("quorum", "always_await"):
        table.pop(key, None)
        if devices.skips_rounds and getattr(devices, key):  # as in `fixed_settings`
            table[key] = _json_value(getattr(devices, key))
    return table


def check_remaining_weight(
    experiment: Experiment, samples: Mapping[int, int], context: str = ""
) -> None:
    """Raise ConfigError if the devices that are not retired have too few samples for a round.

    The check is skipped while the count of such a device is unknown. `context` starts the message.
    """
    devices = experiment.devices
    weights = _member_weights(experiment, devices, samples)
    if not devices.retired or weights is None:
        return

    total, byzantine = weights
    is_fraction = isinstance(devices.tolerate, float)
    lacks_majority = is_fraction and 2 * byzantine >= total
    if lacks_majority or experiment.aggregator.weighted_shortfall(total, byzantine):
        message = (
            f"{context}[devices] retired leaves a weight of {total:,} samples, of which "
            f"{byzantine:,} may be Byzantine, and retiring never lowers that number; add devices, "
            "or retire fewer"
        )
        raise ConfigError(message, key="devices.retired", code="conflict")


def _check_is_possible(experiment: Experiment, earlier_count: int) -> None:
    devices = experiment.devices
    redivides_data = devices.count != earlier_count and not experiment.keeps_subsets
    is_omniscient = AttackCapabilities.of(experiment.attack).uses_honest_vectors
    if experiment.uses_scripts and not (redivides_data or devices.redraw or is_omniscient):
        return
    message = (
        f"was written with [devices] count = {earlier_count}, and its devices cannot change if "
        "the server or [coding] splits the data by device, with [devices] redraw, or with an "
        f"omniscient attack; restore [devices], or {_NEW_RUN}"
    )
    raise ConfigError(message, key="devices.count", code="mismatch")


def _check_ids(devices: Devices, earlier_count: int, earlier_retired: set[int]) -> None:
    if devices.count < earlier_count:
        message = (
            f"was written with [devices] count = {earlier_count}, which must not decrease; to "
            "remove devices, keep that count and list their ids in devices.retired"
        )
        raise ConfigError(message, key="devices.count", code="mismatch")

    returning = earlier_retired.difference(devices.retired)
    if returning:
        message = (
            f"has retired the ids {format_ids(returning)}, which must stay in [devices] retired; "
            "to bring a device back, raise [devices] count and give it the new id"
        )
        raise ConfigError(message, key="devices.retired", code="mismatch")


def _earlier_devices(table: Mapping[str, Any]) -> Devices:
    """The keys of a checkpoint's [devices] table that determine the attackers and f."""
    byzantine = table["byzantine"]
    return Devices(
        count=table["count"],
        retired=tuple(table.get("retired", ())),
        byzantine=tuple(byzantine) if isinstance(byzantine, list) else byzantine,
        tolerate=table.get("tolerate"),
        per_round=table.get("per_round"),
    )


def _check_same_attackers(experiment: Experiment, earlier: Devices) -> None:
    """A number in [devices] byzantine selects ids at random, and the draw depends on `count`."""
    earlier = replace(earlier, trusted=experiment.devices.trusted)
    attackers = byzantine_devices(earlier, experiment.seed)
    if attackers != experiment.byzantine:
        message = (
            f"was written with the Byzantine devices {sorted(attackers)}, which must not change; "
            "list them in devices.byzantine"
        )
        raise ConfigError(message, key="devices.byzantine", code="mismatch")


def _check_trimming(experiment: Experiment, earlier: Devices, samples: Mapping[int, int]) -> None:
    """Refuse a change after which a setting such as `trim = 0.2` removes too few updates."""
    devices = experiment.devices
    if weights_by_samples(experiment.problem):
        verified = devices.samples and devices.samples[: earlier.count]
        cap = devices.cap and max(devices.cap, 1 / earlier.member_count)
        earlier = replace(earlier, samples=verified, cap=cap)
        before = _member_weights(experiment, earlier, samples)
        after = _member_weights(experiment, devices, samples)
    else:  # even with f = 0, the setting must keep removing an update
        before = earlier.participants, max(earlier.tolerated_per_round, 1)
        after = devices.participants, max(devices.tolerated_per_round, 1)
    if before is None or after is None:
        return

    aggregator = experiment.aggregator
    if aggregator.warning(*before) is None and aggregator.warning(*after) is not None:
        message = (
            f"cannot be resumed with these devices, because {aggregator.rule} would then withstand "
            f"fewer attackers than the run tolerates; keep more devices, or {_NEW_RUN}"
        )
        raise ConfigError(message, key="devices.retired", code="conflict")


def _member_weights(
    experiment: Experiment, devices: Devices, samples: Mapping[int, int]
) -> tuple[int, int] | None:
    """The members' total weight, and the part that may be Byzantine; None if it is unknown."""
    weighting = experiment.weighting(samples, devices)
    if not weighting.weights.keys() >= set(devices.members):
        return None
    total = sum(weighting.weights[device] for device in devices.members)
    return total, weighting.byzantine_weight()


def _json_value(value: Any) -> Any:
    return list(value) if isinstance(value, tuple) else value
