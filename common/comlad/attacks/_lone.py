"""An attack on sparse messages: send where no honest device does."""

from dataclasses import dataclass
from typing import ClassVar, NamedTuple

import numpy as np
from numpy.typing import NDArray

from comlad.attacks._protocol import View
from comlad.compression import TopK, chain_stages
from comlad.config import require
from comlad.estimators import StateVectors

_DIRECTION = "direction"  # h


class _Sent(NamedTuple):
    """The coordinates that any honest message has, and the median norm of these messages."""

    is_sent: NDArray[np.bool_]
    norm: float


@dataclass(frozen=True, slots=True)
class Lone:
    """Undo earlier progress in the coordinates that no honest device sends (comlad's own attack).

    With top-k most coordinates have no honest sender in a round, so that Byzantine devices alone
    decide there. They send −h in these, where h ← β h + the mean of the honest vectors. The
    message has the median honest norm, so that clipping does not see it. If devices do not choose
    their coordinates, that norm goes into the few in which h is largest.

    The attacker must know: the vectors of all honest devices.

    Args:
        beta: β.
        share: The fraction of the coordinates that are used if devices do not choose them.
    """

    beta: float = 0.9
    share: float = 0.05

    uses_honest_vectors: ClassVar[bool] = True

    def __post_init__(self) -> None:
        require(0 <= self.beta < 1, "beta", self.beta, "must be from 0 up and below 1")
        require(0 < self.share <= 1, "share", self.share, "must be above 0 and at most 1")

    def __call__(self, view: View) -> NDArray[np.float64]:
        is_sent, norm = _honest_messages(view)
        vector = -self.next_state(view)[_DIRECTION]
        if is_sent.all() or not isinstance(chain_stages(view.compressor)[0], TopK):
            vector[~is_sent] = 0
            count, sizes = max(round(self.share * is_sent.sum()), 1), np.abs(vector)
            vector[sizes < np.partition(sizes, -count)[-count]] = 0
        else:
            vector[is_sent] = 0
        length = float(np.linalg.norm(view.compress(vector).values))
        return vector * (norm / length) if length > 0 else vector

    def next_state(self, view: View) -> StateVectors:
        return {_DIRECTION: self.beta * view.state.get(_DIRECTION, 0.0) + view.honest_vectors.mean}


def _honest_messages(view: View) -> _Sent:
    is_sent, norms = np.zeros(len(view.honest), bool), []
    for payload in map(view.compress, view.honest_vectors):
        is_sent[slice(None) if payload.indices is None else payload.indices] = True
        norms.append(np.linalg.norm(payload.values))
    return _Sent(is_sent, float(np.median(norms)))
