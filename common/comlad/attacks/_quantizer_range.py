"""An attack that inflates the range of a quantized message."""

from contextlib import suppress
from dataclasses import dataclass, replace

import numpy as np
from numpy.typing import NDArray

from comlad.attacks._protocol import View
from comlad.compression import ChunkQuantization, Payload, chain_stages
from comlad.config import require
from comlad.errors import MessageError


@dataclass(frozen=True, slots=True)
class QuantizerRange:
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

    factor: float = 1000.0

    def __post_init__(self) -> None:
        require(1 <= self.factor < np.inf, "factor", self.factor, "must be finite and at least 1")

    def no_effect(self, devices: int, rounds: int) -> str | None:
        return None if self.factor > 1 else "factor = 1 sends the honest vector; try factor = 1000"

    def __call__(self, view: View) -> NDArray[np.float64] | Payload:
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
