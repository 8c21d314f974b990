"""The quorum of a round, and the f of its rule if replies are missing or rejected."""

from typing import NamedTuple

from comlad.aggregation import Aggregation
from comlad.errors import ConfigError
from comlad.experiment import Devices, Prepared


class ReplyCount(NamedTuple):
    """The numbers of devices in a round.

    Args:
        accepted: Those with an accepted reply.
        rejected: Those with a rejected one, and excluded ones that take part.
        excluded: Those that are out of the run.
        faulty: Those that are rejected or excluded.
    """

    accepted: int
    rejected: int = 0
    excluded: int = 0
    faulty: int = 0


def expected_byzantine(prepared: Prepared, count: ReplyCount) -> int:
    """The f of the rule in a round: how many accepted replies may be Byzantine.

    A rejected reply was Byzantine and lowers f by one. A missing device may be honest, and lowers
    f only if the rule does not work with so few replies otherwise. With [devices] missing =
    "fault" it is taken for a Byzantine one and always lowers f by one.
    """
    devices, aggregator = prepared.experiment.devices, prepared.experiment.aggregator
    accepted, rejected = count.accepted, count.rejected
    missing = min(devices.participants - rejected, devices.count - count.faulty) - accepted
    most = max(min(devices.tolerated_per_round - rejected, devices.tolerated - count.faulty), 0)
    least = max(most - missing, 0)
    if devices.missing == "fault":
        return least
    return largest_workable(aggregator, accepted, most, least)


def largest_workable(aggregator: Aggregation, n: int, most: int, least: int) -> int:
    """The largest f from `most` down to `least` for which a rule works with n vectors.

    `least` if it works with none of them.
    """
    for f in range(most, least, -1):
        try:
            aggregator.check(n, f)
        except ConfigError:
            continue
        return f
    return least


def quorum_shortfall(prepared: Prepared, count: ReplyCount) -> str | None:
    """Why this many accepted replies are too few to close a round; None if they are enough."""
    experiment = prepared.experiment
    devices, accepted = experiment.devices, count.accepted
    if accepted == devices.participants:
        return None
    if (reason := _below_quorum(devices, count)) is not None:
        return reason
    if prepared.decoder is not None:
        return None  # whether they are enough is known only after decoding
    try:
        experiment.aggregator.check(accepted, expected_byzantine(prepared, count))
    except ConfigError as error:
        return f"{_count(devices, count)}: {error}"
    return None


def skip_reason(devices: Devices, count: ReplyCount) -> str | None:
    """Why a closed round must be skipped, whatever the rule; None if it need not be."""
    if count.accepted and not devices.skips_rounds:
        return None  # the quorum was reached when it closed; a resumed run may have another
    return _below_quorum(devices, count)


def _below_quorum(devices: Devices, count: ReplyCount) -> str | None:
    if count.accepted == 0:
        return _count(devices, count)
    if count.accepted < (quorum := min(devices.quorum or 0, devices.count - count.excluded)):
        return f"{_count(devices, count)}: must be {quorum}, the quorum"
    return None


def _count(devices: Devices, count: ReplyCount) -> str:
    """The number of replies, for a message."""
    accepted, rejected = count.accepted, count.rejected
    if rejected:
        return f"{accepted} of {devices.participants} replies accepted, {rejected} rejected"
    return (
        f"{accepted} of {devices.participants} devices replied" if accepted else "no device replied"
    )
