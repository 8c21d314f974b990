"""The quorum of a round, and the f of its rule if replies are missing or rejected."""

from comlad.aggregation import Aggregation
from comlad.errors import ConfigError
from comlad.experiment import Devices, Prepared


def expected_byzantine(prepared: Prepared, accepted: int, rejected: int) -> int:
    """The f of the rule in a round: how many accepted replies may be Byzantine.

    A rejected reply was Byzantine and lowers f by one. A missing device may be honest, and lowers
    f only if the rule does not work with so few replies otherwise. With [devices] missing =
    "fault" it is taken for a Byzantine one and always lowers f by one.
    """
    devices, aggregator = prepared.experiment.devices, prepared.experiment.aggregator
    missing = devices.participants - accepted - rejected
    most = max(devices.tolerated_per_round - rejected, 0)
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


def quorum_shortfall(prepared: Prepared, accepted: int, rejected: int) -> str | None:
    """Why this many accepted replies are too few to close a round; None if they are enough."""
    experiment = prepared.experiment
    devices = experiment.devices
    if accepted == devices.participants:
        return None
    if (reason := _below_quorum(devices, accepted, rejected)) is not None:
        return reason
    if prepared.decoder is not None:
        return None  # whether they are enough is known only after decoding
    try:
        experiment.aggregator.check(accepted, expected_byzantine(prepared, accepted, rejected))
    except ConfigError as error:
        return f"{_count(devices, accepted, rejected)}: {error}"
    return None


def skip_reason(devices: Devices, accepted: int, rejected: int) -> str | None:
    """Why a closed round must be skipped, whatever the rule; None if it need not be."""
    if accepted and not devices.skips_rounds:
        return None  # the quorum was reached when it closed; a resumed run may have another
    return _below_quorum(devices, accepted, rejected)


def _below_quorum(devices: Devices, accepted: int, rejected: int) -> str | None:
    if accepted == 0:
        return _count(devices, accepted, rejected)
    if devices.quorum is not None and accepted < devices.quorum:
        return f"{_count(devices, accepted, rejected)}: must be {devices.quorum}, the quorum"
    return None


def _count(devices: Devices, accepted: int, rejected: int) -> str:
    """The number of replies, for a message."""
    if rejected:
        return f"{accepted} of {devices.participants} replies accepted, {rejected} rejected"
    return (
        f"{accepted} of {devices.participants} devices replied" if accepted else "no device replied"
    )
