"""The weights of a round's vectors, and its F: `[problem] weights = "samples"`."""

from collections.abc import Mapping
from dataclasses import replace

import numpy as np
from numpy.typing import NDArray

from comlad.datasets import weights_by_samples
from comlad.engine._replies import Replies
from comlad.errors import ConfigError
from comlad.experiment import Prepared


def first_samples(
    prepared: Prepared, first: Mapping[int, int], stated: Mapping[int, int]
) -> Mapping[int, int]:
    """Add the numbers of devices that state their samples for the first time, if weights count."""
    if stated and weights_by_samples(prepared.experiment.problem):
        return {**stated, **first}
    return first


def round_weights(replies: Replies, samples: Mapping[int, int]) -> tuple[NDArray[np.int64], int]:
    """The weights of the accepted replies in the order of ids, and F.

    F is that of all devices: if an honest one is missing, the Byzantine ones are not fewer. A
    rejected reply lowers it by its weight, with [devices] missing = "fault" a missing one too.

    Args:
        replies: Those of a round.
        samples: By device id; of all accepted devices, at least.

    Raises:
        ConfigError: Half of the accepted weight or more may be Byzantine.
    """
    experiment, drawn = replies.prepared.experiment, replies.plan.participants
    devices, rule = experiment.devices, experiment.aggregator
    weighting = experiment.weighting(samples)
    weighting.check(rule, "[devices] tolerate")
    if replies.excluded and not isinstance(weighting.tolerate, float):  # one device fewer for each
        others = {i: weight for i, weight in weighting.weights.items() if i not in replies.excluded}
        left = max(devices.tolerated - len(replies.excluded), 0)
        weighting = replace(weighting, weights=others, tolerate=left)
    if drawn is not None:
        known = {i: weighting.weights[i] for i in drawn if i in weighting.weights}
        most = min(devices.tolerated_per_round, weighting.tolerate)
        weighting = replace(weighting, weights=known, tolerate=most)
    faulty = [*replies.rejected, *(replies.missing() if devices.missing == "fault" else ())]
    weights, byzantine = weighting.of_devices(sorted(replies.accepted)), weighting.byzantine(faulty)
    rule.check_samples(int(weights.sum()), byzantine)
    return weights, byzantine


def weight_shortfall(replies: Replies, samples: Mapping[int, int]) -> str | None:
    """The reason why the accepted replies have too few samples to close the round, or None."""
    drawn = replies.plan.participants
    if not samples or (drawn is not None and len(replies.accepted) == len(drawn)):
        return None  # an unlucky draw is skipped without waiting
    try:
        round_weights(replies, samples)
    except ConfigError as error:
        return str(error)
    return None
