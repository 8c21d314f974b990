"""An attack on sparse updates that targets the coordinates no honest device sends."""

from dataclasses import dataclass
from typing import ClassVar

import numpy as np
from numpy.typing import NDArray

from comlad.attacks._protocol import View
from comlad.compression import TopK, chain_stages
from comlad.config import require
from comlad.estimators import StateVectors

_DIRECTION = "direction"  # h


@dataclass(frozen=True, slots=True)
class Lone:
    """Undo earlier progress in the coordinates that no honest device sends (comlad's own attack).

    With top-k, most coordinates have no honest sender in a round, so the attackers alone determine
    them. There they send −h, where h ← µ h + M and M is the honest mean. The message is scaled to
    the median honest norm, so clipping does not affect it. If devices cannot choose their
    coordinates, the attack concentrates that norm on the coordinates where |h| is largest.

    Attacker knowledge: the vectors of all honest devices.

    Args:
        momentum: µ, the weight of the previous h.
        share: The fraction of the coordinates to attack if devices cannot choose them.
    """

    momentum: float = 0.9
    share: float = 0.05

    uses_honest_vectors: ClassVar[bool] = True

    def __post_init__(self) -> None:
        require(0 <= self.momentum < 1, "momentum", self.momentum, "must be in [0, 1)")
        require(0 < self.share <= 1, "share", self.share, "must be in (0, 1]")

    def __call__(self, view: View) -> NDArray[np.float64]:
        is_sent, norm = _honest_messages(view)
        vector = -self.next_state(view)[_DIRECTION]
        if is_sent.all() or not isinstance(chain_stages(view.compressor)[0], TopK):
            vector[~is_sent] = 0
            count, sizes = max(round(self.share * is_sent.sum()), 1), np.abs(vector)
            vector[sizes < np.partition(sizes, -count)[-count]] = 0
        else:
            vector[is_sent] = 0
        sent_norm = float(np.linalg.norm(view.compress(vector).values))
        return vector * (norm / sent_norm) if sent_norm > 0 else vector

    def next_state(self, view: View) -> StateVectors:
        previous = view.state.get(_DIRECTION, 0.0)
        return {_DIRECTION: self.momentum * previous + view.honest_vectors.mean}


def _honest_messages(view: View) -> tuple[NDArray[np.bool_], float]:
    """A mask of the coordinates that any honest device sends, and the median message norm."""
    is_sent, norms = np.zeros(len(view.honest), bool), []
    for payload in map(view.compress, view.honest_vectors):
        is_sent[slice(None) if payload.indices is None else payload.indices] = True
        norms.append(np.linalg.norm(payload.values))
    return is_sent, float(np.median(norms))
