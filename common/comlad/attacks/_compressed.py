"""Attacks that exploit compression: coordinates without a sender, and quantizer ranges."""

from contextlib import suppress
from dataclasses import dataclass, replace

import numpy as np
from numpy.typing import NDArray

from comlad.attacks._protocol import Gain, Vector, View
from comlad.compression import ChunkQuantization, Payload, TopK, chain_stages
from comlad.config import Decay, Fraction, Validated
from comlad.errors import MessageError
from comlad.estimators import StateVectors

_DIRECTION = "direction"  # h


@dataclass(frozen=True, slots=True)
class Lone(Validated):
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

    momentum: Decay = 0.9
    share: Fraction = 0.05

    uses_honest_vectors = True

    def __call__(self, view: View) -> Vector:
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


@dataclass(frozen=True, slots=True)
class QuantizerRange(Validated):
    """The honest quantized message with an inflated range.

    A quantized vector consists of a small code per coordinate and a range: [a, b] for two levels
    (LAD, Section V), the norm for QSGD, or the scale for signs and ternary values. The attack keeps
    the honest codes and multiplies the range, which scales the decoded vector. If the compressor
    sends no range, the attack multiplies the largest coordinate before compression instead. If the
    experiment fixes the range, the server rejects the message.

    Attacker knowledge: its own honest vector.

    Args:
        factor: The multiplier, at least 1.
    """

    factor: Gain = 1000.0

    def no_effect(self, devices: int, rounds: int) -> str | None:
        return None if self.factor > 1 else "factor = 1 sends the honest vector; try factor = 1000"

    def __call__(self, view: View) -> Vector | Payload:
        quantizer = chain_stages(view.compressor)[-1]
        if isinstance(quantizer, ChunkQuantization):  # its codes do not depend on the norm
            return view.compress(self.factor * view.honest)
        if not (count := getattr(quantizer, "scale_count", 0)):
            vector = view.honest.copy()
            vector[np.abs(vector).argmax()] *= self.factor
            return vector
        payload = view.compress(view.honest)
        scales = self.factor * np.frombuffer(payload.value_bytes, "<f8", count)
        data = scales.astype("<f8").tobytes() + payload.value_bytes[scales.nbytes :]
        values = payload.values
        with suppress(MessageError):  # the server will reject it, so the values do not matter
            values = quantizer.read(data, b"", len(values), None).values
        return replace(payload, values=values, value_bytes=data)
