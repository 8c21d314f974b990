"""Validated weights: a weighted mean whose weights follow the loss on the server's own samples.

Device i has a *score* z_i, which starts at 0 and persists between rounds. Its share of the mean is
proportional to exp(z_i), times its sample count if the vectors are weighted. A *veto* sets that
share to 0 for one round, and does not change the score.
"""

from collections.abc import Iterator
from dataclasses import dataclass

import numpy as np

from comlad.algorithms.aggregation._blocks import Floats, Vectors, weighted_sum
from comlad.algorithms.aggregation._copies import as_factors, median_of
from comlad.algorithms.aggregation._distances import NormOverflowError, norms
from comlad.algorithms.aggregation._interface import (
    AggregatorCapabilities,
    Context,
    NeedsHonestMajority,
    NewStates,
)
from comlad.config.fields import MomentumFactor, PositiveFloat

# Scores stay within this distance of their median, so a device has at most about twice, and at
# least about half, the median weight per sample. Without the upper limit, a free rider can capture
# the mean. Without the lower limit, a few validation samples decide which devices count.
_SCORE_RANGE = 0.7
# The f lowest scores may fall this far below the median, to less than 1% of its weight.
_LOWEST_SCORE = -5.0
# The largest change of a score in one round.
_MAX_CHANGE = 1.0


@dataclass(frozen=True, slots=True)
class ValidatedWeights(NeedsHonestMajority):
    """A mean of clipped vectors, weighted by their effect on the server's validation loss.

    This rule is comlad's own. It follows MeritFed (Tupitsa et al., arXiv 2402.05050), but needs no
    gradients, and bounds the weights. Each round clips the vectors to their median norm, and moves
    the mean away from each vector in turn. A device gains weight if that raises the validation loss
    more than it does for most devices. No device gets more than about twice the median weight, and
    at most f devices get less than about half of it. Sample counts multiply these weights. The
    limit then applies to samples, so several small devices can lose their weight instead of one
    large device.

    Weights change slowly, so a veto handles sudden attacks. It drops up to f of the most harmful
    vectors from the current round, if that lowers the validation loss. These need not be the f
    vectors with the lowest weights.

    Requires n > 2f and `problem.validation`. A round computes at most n + f + 2 validation losses,
    or 1.5 n + 2 with sample counts. The offset and the scale of the loss do not matter.

    Use the rule only for non-IID data. It has no robustness proof, and does not stop backdoors or
    reliably prevent dead units. An attacker who has the validation samples can defeat it. A low
    weight or a veto is not evidence of an attack: both also affect honest devices, especially if
    the validation samples do not represent their data.

    Args:
        rate: The change of a score in a round in which the device's effect on the loss differs
            from the median effect by the median amount. A weight is proportional to exp(score).
        memory: The factor by which the scores decay in each round.
    """

    rate: PositiveFloat = 0.2
    memory: MomentumFactor = 0.95

    capabilities = AggregatorCapabilities(
        uses_state=True,
        uses_validation=True,
        uses_weights=True,
        ignores_zero_columns=True,
        tolerates_rounding=True,
    )

    def __call__(self, vectors: Vectors, context: Context) -> tuple[Floats, NewStates]:
        self._checked_count(vectors, context)
        assert context.devices is not None
        mixture = _Mixture(vectors, context)
        saved = [context.states.get(device, 0.0) for device in context.devices]
        old = self.memory * np.array(saved)

        benefits = _standardized(mixture.leave_one_out_losses(old))
        changes = self.rate * benefits
        new = _bounded(old + np.clip(changes, -_MAX_CHANGE, _MAX_CHANGE), context)
        # After long local training, the full change can overshoot and make the weights oscillate.
        halfway = _bounded((old + new) / 2, context)
        scores, loss = mixture.best_of([new, halfway])

        # Colluders can mask each other, so a veto that does not help must not end the search.
        round_scores = scores
        for vetoed in self._vetoes(scores, benefits, context):
            vetoed_loss = mixture.loss(vetoed)
            if vetoed_loss < loss:
                round_scores = vetoed
                loss = vetoed_loss

        aggregate = context.combine(mixture.coefficients(round_scores), vectors)
        return aggregate, dict(zip(context.devices, scores, strict=True))

    def _vetoes(self, scores: Floats, benefits: Floats, context: Context) -> Iterator[Floats]:
        """Yield the scores with −∞ for the most harmful vector, then for the worst two, and so on.

        A vector is harmful if its benefit is negative, which means below the median.
        """
        sample_counts = as_factors(context.weights, len(scores))
        # A vector that has already lost its weight does little harm, and must not use up f.
        harms = -benefits * np.exp(scores)
        budget = float(context.f)
        for row in np.argsort(-harms, kind="stable"):
            if harms[row] > 0 and sample_counts[row] <= budget:
                budget -= sample_counts[row]
                scores = scores.copy()
                scores[row] = -np.inf
                yield scores


class _Mixture:
    """The weighted means of a round's clipped vectors, as a function of the scores."""

    def __init__(self, vectors: Vectors, context: Context) -> None:
        self._vectors = vectors
        self._context = context
        self._sample_counts = as_factors(context.weights, len(vectors))

        row_norms = norms(vectors)
        limit = median_of(row_norms, context.weights)
        if not np.isfinite(limit):
            raise NormOverflowError("the norms of most vectors overflow")
        is_clipped = row_norms > limit
        self._clipping_factors = np.ones(len(vectors))
        self._clipping_factors[is_clipped] = limit / row_norms[is_clipped]

    def coefficients(self, scores: Floats) -> Floats:
        """The factor of each unclipped vector in the mean, shape (n,)."""
        weights = self._sample_counts * np.exp(scores)
        return np.asarray(self._clipping_factors * weights / weights.sum())

    def loss(self, scores: Floats) -> float:
        mean = weighted_sum(self.coefficients(scores), self._vectors)
        return self._context.validation_loss(mean)

    def best_of(self, candidates: list[Floats]) -> tuple[Floats, float]:
        """The first scores with the lowest loss, and that loss."""
        losses = [self.loss(scores) for scores in candidates]
        return candidates[int(np.argmin(losses))], min(losses)

    def leave_one_out_losses(self, scores: Floats) -> Floats:
        """The loss after the mean has moved away from each vector by 1/n of their difference.

        The step does not depend on the device's weight, so a device can regain a lost weight. For
        the same reason, a harmful vector keeps some weight if moving away from it overshoots.
        """
        mean = weighted_sum(self.coefficients(scores), self._vectors)
        losses = []
        for vector, factor in zip(self._vectors, self._clipping_factors, strict=True):
            clipped = np.multiply(vector, factor, dtype=np.float64)
            without_vector = mean + (mean - clipped) / len(self._vectors)
            losses.append(self._context.validation_loss(without_vector))
        return np.array(losses)


def _standardized(losses: Floats) -> Floats:
    """The deviations of the losses from their median, in units of their median deviation.

    A minority of the devices can move neither the median nor this unit arbitrarily far.
    """
    is_finite = np.isfinite(losses)
    if not is_finite.any():
        return np.zeros(len(losses))
    # An infinite loss counts as the worst finite one, plus the range of the finite ones.
    finite = losses[is_finite]
    losses = np.where(is_finite, losses, finite.max() + (np.ptp(finite) or 1))

    deviations = losses - np.median(losses)
    unit = np.median(np.abs(deviations))
    if unit == 0:  # most devices have the same effect
        unit = np.abs(deviations).mean()
    return deviations / unit if unit > 0 else deviations


def _bounded(scores: Floats, context: Context) -> Floats:
    """Center the scores on their median, and limit them to their ranges."""
    lowest_first = np.argsort(scores, kind="stable")
    sample_counts = as_factors(context.weights, len(scores))
    may_be_dropped = lowest_first[sample_counts[lowest_first].cumsum() <= context.f]

    floors = np.full(len(scores), -_SCORE_RANGE)
    floors[may_be_dropped] = _LOWEST_SCORE
    return np.asarray(np.clip(scores - np.median(scores), floors, _SCORE_RANGE))
