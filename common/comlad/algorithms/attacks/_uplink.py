"""The uplink as an attacker sees it: which rows reach the aggregator for a given vector.

Error feedback and compression change a vector on its way to the aggregator. An attack that judges
its candidates before these stages optimizes a message that the server never receives.
"""

import numpy as np
from numpy.typing import NDArray

from comlad.algorithms.attacks._honest_vectors import HonestVectors

_Floats = NDArray[np.float64]


class Uplink:
    """The path from a device's vector to the aggregator. This base class changes no vector.

    Attributes:
        honest: The rows that the aggregator receives from the honest devices, shape (H, k).
            `honest.cached` shares a result among the attackers that predict the same uplink.
        columns: The k coordinates that are aggregated: the mask that all devices share, or all.
    """

    def __init__(self, honest: HonestVectors) -> None:
        self.honest = honest
        self.columns: NDArray[np.int64] | slice = slice(None)

    def deliver(self, vector: _Floats, copies: int) -> _Floats:
        """Return the rows that the aggregator receives if `copies` attackers send this vector.

        `vector` has shape (width,), and the result has shape (copies, k).
        """
        return np.broadcast_to(vector, (copies, len(vector)))
