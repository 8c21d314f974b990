"""The majority vote on the signs of the vectors."""

from dataclasses import dataclass

import numpy as np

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
    needs its own learning rate. The preset `low-bandwidth` sets one.

    Attackers decide every coordinate in which the honest majority is smaller than their number.
    The vote is therefore robust only if the honest vectors are similar. Requires n > 2f.
    """

    capabilities = AggregatorCapabilities(ignores_zero_columns=True, blockwise=True)

    def __call__(self, vectors: Vectors, context: Context) -> Floats:
        self._checked_count(vectors, context)
        return map_column_blocks(_majority, vectors)


def _majority(block: Vectors) -> Floats:
    margins = np.sign(block).sum(axis=0, dtype=np.float64)
    return np.asarray(np.sign(margins))
