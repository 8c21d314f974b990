"""Warnings about settings with which attackers can ruin the model or hold up the run.

Throughout, f is the number of Byzantine devices that the aggregator tolerates in a round.
"""

from collections.abc import Iterator

from comlad.errors import Notice
from comlad.experiment import Experiment, suggest_default_defense
from comlad.problems.datasets import weights_by_samples

# A run gets a warning if the expected number of rounds that sample more than f attackers reaches
# this value.
_MAX_UNSAFE_ROUNDS = 0.01


def robustness_warnings(experiment: Experiment) -> Iterator[Notice]:
    """The warnings about [aggregator], and about the keys of [devices] that limit it."""
    yield from _defense_warnings(experiment)
    yield from _waiting_warnings(experiment)


def _defense_warnings(experiment: Experiment) -> Iterator[Notice]:
    """Warn if the aggregator does not withstand the attackers of a round.

    Warns:
        undefended: The run expects attackers but averages the updates, so a single attacker can
            ruin the model.
            Fix: Choose a robust `aggregator`, unless the run is an undefended baseline.
        too-many-attackers-sampled: Some rounds may sample more attackers than any aggregator
            withstands.
            Fix: Increase `devices.per_round`.
        tolerate-not-set: The robust aggregator expects no attackers, so it may act like the mean.
            Fix: Set `devices.tolerate` to the number of attackers to withstand.
    """
    devices = experiment.devices
    aggregator = experiment.aggregator
    f = devices.tolerated_per_round

    if experiment.is_undefended:
        # The text contains no numbers, so that a study shows it only once.
        if experiment.rounds > 0:
            defense = suggest_default_defense(experiment)
            yield Notice(
                "undefended",
                "[aggregator] the mean ignores f, so a single attacker can ruin the model; "
                f"unless this run is an undefended baseline, set {defense}",
            )
        return  # the limits of a defense do not matter without one

    probability = devices.probability_of_more_attackers(f)
    if probability * experiment.rounds >= _MAX_UNSAFE_ROUNDS:
        yield Notice(
            "too-many-attackers-sampled",
            f"[devices] per_round = {devices.per_round}: with {devices.tolerated} Byzantine "
            f"devices out of {devices.member_count}, one round in {round(1 / probability):,} "
            f"samples more than {f} of them, which no aggregator withstands; increase "
            "per_round",
        )
    else:  # these warnings would only repeat the advice to increase per_round
        yield from _silence_warnings(experiment)

    is_robust = aggregator.uses_f or experiment.preset_name == "robust-fine-tuning"
    if devices.tolerate is None and not devices.byzantine_count and is_robust:
        yield Notice(
            "tolerate-not-set",
            "[devices] tolerate is not set and byzantine = 0, so the aggregator assumes f = 0 "
            "and may act like the mean; set devices.tolerate to the number of attackers to "
            "withstand",
        )
    elif not weights_by_samples(experiment.problem):  # otherwise `Weighting.warnings` covers it
        warning = aggregator.warning(devices.participants, f)
        if warning:
            yield warning.with_prefix("[aggregator] ")


def _silence_warnings(experiment: Experiment) -> Iterator[Notice]:
    """Warn about settings with which f attackers can hold up the run by not replying.

    Warns:
        silence-skips-rounds: So few devices are sampled that attackers can force the server to skip
            a round by not replying.
            Fix: Increase `devices.per_round` until it exceeds three times the attackers tolerated
            per round.
        silence-stalls-aggregator: The aggregator needs more updates than the honest devices send,
            so attackers can stall the run by not replying.
            Fix: Increase `devices.count` or `devices.per_round`, or choose an aggregator that needs
            fewer updates, such as `trimmed-mean`.
    """
    devices = experiment.devices
    f = devices.tolerated_per_round
    if f == 0 or devices.missing == "fault":
        return

    honest_count = devices.participants - f
    lacks_majority = honest_count <= 2 * f
    shortfall = experiment.aggregator.shortfall(honest_count, f)
    if devices.member_count <= 3 * devices.tolerated:
        return  # no setting can guarantee progress with so few devices

    if lacks_majority:
        yield Notice(
            "silence-skips-rounds",
            f"[devices] per_round = {devices.per_round}: silent attackers can have rounds "
            f"skipped, because a round needs {2 * f + 1} replies for f = {f}; increase "
            "per_round until it exceeds three times the f per round",
        )
    elif shortfall:
        remedy = "add devices" if devices.per_round is None else "increase devices.per_round"
        yield Notice(
            "silence-stalls-aggregator",
            f"[aggregator] f = {f} attackers can stall the run by not replying, because the "
            f"other {honest_count} updates are too few ({shortfall}); {remedy}, or choose an "
            "aggregator that needs fewer updates, such as trimmed-mean",
        )


def _waiting_warnings(experiment: Experiment) -> Iterator[Notice]:
    """Warn if a run that should wait for absent devices may continue without them.

    Warns:
        wait-without-quorum: `devices.too_few = "wait"` pauses the run only if the aggregator has
            too few updates, not whenever a device is absent.
            Fix: Set `devices.quorum` or `devices.always_await`.
    """
    devices = experiment.devices
    if devices.waits_without_limit and devices.quorum is None and not devices.always_await:
        yield Notice(
            "wait-without-quorum",
            '[devices] too_few = "wait" pauses only if the aggregator has too few updates, so '
            "the run may continue without an absent device; set devices.quorum or "
            "devices.always_await",
        )
