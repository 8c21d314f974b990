"""The uplink as an attacker sees it: which rows reach the aggregator for a given vector.

Error feedback and compression change a vector on its way to the aggregator. An attack that judges
its candidates before these stages optimizes a message that the server never receives.
"""

from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

from comlad.algorithms.aggregation import States
from comlad.algorithms.attacks._honest_vectors import HonestVectors

_Floats = NDArray[np.float64]


class Uplink:
    """The path from a device's vector to the aggregator. This base class changes no vector.

    Attributes:
        honest: The rows that the aggregator receives from the honest devices, shape (H, k).
            `honest.cached` shares a result among the attackers that predict the same uplink.
        columns: The k coordinates that are aggregated: the mask that all devices share, or all.
        attackers: The ascending IDs of this round's Byzantine devices; empty if they are unknown.
        aggregator_states: The `context.states` of the attack's `aggregator`, which the attackers
            track by running it in every round.
        aggregator_key: The `context.key` that derives from the seed. The tracked states are only
            approximate if the server has a secret key instead.
    """

    def __init__(self, honest: HonestVectors) -> None:
        self.honest = honest
        self.columns: NDArray[np.int64] | slice = slice(None)
        self.attackers: Sequence[int] = ()
        self.aggregator_states: States = {}
        self.aggregator_key = bytes(16)

    def deliver(self, vector: _Floats, copies: int) -> _Floats:
        """Return the rows that the aggregator receives if `copies` attackers send this vector.

        `vector` has shape (width,), or (m, width) if the attackers send m different vectors. The
        result has shape (copies, k).
        """
        return np.resize(vector, (copies, vector.shape[-1]))
