"""The uplink as an attacker sees it: which rows reach the aggregator for a given vector.

Error feedback and compression change a vector on its way to the aggregator. An attack that judges
its candidates before these stages optimizes a message that the server never receives.
"""

from collections.abc import Callable
from typing import TYPE_CHECKING

import numpy as np
from numpy.random import Generator, Philox
from numpy.typing import NDArray

from comlad.aggregation import Aggregation, Context
from comlad.attacks._honest_vectors import HonestVectors

if TYPE_CHECKING:
    from comlad.attacks._protocol import View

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


def aggregator_effect(
    view: "View", aggregator: Aggregation, f: int, tolerate: int | None
) -> Callable[[_Floats], _Floats]:
    """Return a function that simulates the server for a vector that all attackers send.

    That function returns the aggregate minus the mean of the honest rows, shape (width,). It
    includes error feedback and compression, but ignores validation samples, sample weights and any
    state of the aggregator.

    Args:
        view: The attacker's view, which provides the uplink.
        aggregator: The aggregator to simulate.
        f: The number of copies of the attackers' vector. More copies are used if the aggregator
            would otherwise have too few vectors.
        tolerate: The number of Byzantine devices that the aggregator expects; None means f.
    """
    uplink = view.uplink
    honest = uplink.honest
    honest_count, column_count = honest.vectors.shape
    if tolerate is None:
        tolerate = f
    # If a round samples more than f attackers, the honest vectors and f copies can be too few for
    # the aggregator. Add copies until they are enough, or until all devices are accounted for.
    copies = f
    while honest_count + copies < view.device_count:
        if not aggregator.shortfall(honest_count + copies, tolerate):
            break
        copies += 1

    rows = np.empty((honest_count + copies, column_count))
    rows[:honest_count] = honest.vectors

    # Keep the real IDs of the honest devices, because an aggregator may trust one of them.
    honest_ids = honest.devices or range(honest_count)
    taken_ids = set(honest_ids)
    unused_ids = [device for device in range(len(rows)) if device not in taken_ids]
    devices = (*honest_ids, *unused_ids[:copies])

    def effect(vector: _Floats) -> _Floats:
        rows[honest_count:] = uplink.deliver(vector, copies)
        # Every candidate gets the same random draws, so that their effects are comparable.
        rng = Generator(Philox(view.round))
        # The attacker lacks the server's validation samples, so all candidates look equally good.
        context = Context(f=tolerate, generator=rng, devices=devices, validation_loss=lambda _: 0.0)
        difference = np.zeros(len(vector))
        difference[uplink.columns] = aggregator(rows, context) - honest.mean
        return difference

    return effect
