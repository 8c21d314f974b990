"""The majority vote on the signs of the vectors."""

from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from comlad.algorithms.aggregation._blocks import Floats, Vectors, map_column_blocks
from comlad.algorithms.aggregation._interface import (
    AggregatorCapabilities,
    Context,
    NeedsHonestMajority,
)


@dataclass(frozen=True, slots=True)
class MajorityVote(NeedsHonestMajority):
    """The sign that most vectors have in each coordinate, as in Signum with majority vote.

    Bernstein et al., ICLR 2019, arXiv 1810.05291. Each coordinate of the result is 1, −1, or 0 for
    a tie. A zero abstains. Magnitudes have no effect, so the result does not estimate the mean, and
    needs its own learning rate. The preset `low-bandwidth` sets one. With sample weights, a vector
    has one vote per sample. A coordinate with at most f votes is 0, so that attackers cannot move a
    weight on which all honest devices abstain.

    Attackers decide every coordinate in which the honest majority is smaller than their number.
    The vote is therefore robust only if the honest vectors are similar. Requires n > 2f.
    """

    capabilities = AggregatorCapabilities(
        uses_weights=True, ignores_zero_columns=True, blockwise=True, votes=True
    )

    def __call__(self, vectors: Vectors, context: Context) -> Floats:
        self._checked_count(vectors, context)
        if vectors.dtype == np.int8:  # the server passes one block of signs at a time
            return _majority(vectors, context)
        return map_column_blocks(lambda block: _majority(signs(block), context), vectors)

    @np.errstate(over="ignore")  # the influence of a subnormal value stays unknown
    def column_coefficients(self, block: Floats, context: Context) -> Floats:
        """Divide each coordinate of the result among the votes for it, whatever their magnitude."""
        is_winner = signs(block) * self(block, context) > 0
        votes = is_winner if context.weights is None else is_winner * context.weights[:, None]
        shares = votes / np.maximum(votes.sum(axis=0), 1)
        return np.asarray(shares / np.where(is_winner, np.abs(block), 1))


def signs(values: NDArray[Any]) -> NDArray[np.int8]:
    """The sign of each finite value: 1, −1 or 0."""
    is_positive = values > 0
    is_negative = values < 0
    return is_positive.view(np.int8) - is_negative.view(np.int8)


def _majority(votes: NDArray[Any], context: Context) -> Floats:
    weights = context.weights
    if weights is None:
        # The narrowest type that holds both n and −n is the fastest.
        margins = votes.sum(axis=0, dtype=np.min_scalar_type(-len(votes) - 1))
    else:
        margins = np.einsum("i,ij->j", weights, votes)

    if context.f and not votes.all():
        has_voted = votes != 0
        turnout = has_voted.sum(axis=0) if weights is None else weights @ has_voted
        margins[turnout <= context.f] = 0
    return signs(margins).astype(np.float64)
