"""Tables of every rule and pre-aggregation, and vectors to apply them to."""

import numpy as np
from numpy.typing import NDArray

from comlad.algorithms.aggregation import Aggregation, Aggregator, Context
from support.rule_tables import PREAGGREGATIONS, RULES, WEIGHTED
from support.samples import fresh_rng

__all__ = ["PREAGGREGATIONS", "RULES", "WEIGHTED", "apply", "random_vectors"]


def random_vectors(n: int = 11, dimension: int = 5) -> NDArray[np.float64]:
    return fresh_rng().normal(3, 2, (n, dimension))


def apply(
    rule: Aggregator | Aggregation, vectors: NDArray[np.floating], f: int
) -> NDArray[np.float64]:
    """The aggregate of the vectors of devices 0, 1, …"""
    return rule(vectors, Context(f, fresh_rng(), devices=tuple(range(len(vectors)))))
