"""Payloads of quantizers with a false range."""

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
    """The honest quantized message with a range that is too large.

    A quantized vector is sent as a small code for each coordinate and the range of the codes:
    [a, b] for two levels (LAD, Section V), the norm for QSGD, the scale for signs and ternary
    values. The codes stay honest and the range is multiplied by a factor, and so is the decoded
    vector. With a compressor that sends no range, the largest coordinate of the vector is
    multiplied before compression. If the range is fixed in the experiment, the server rejects
    the message.

    The attacker must know: its own honest vector.

    Args:
        factor: The factor, at least 1.
    """

    factor: float = 1000.0

    def __post_init__(self) -> None:
        right = "must be a finite number from 1 up"
        require(1 <= self.factor < np.inf, "factor", self.factor, right)

    def no_effect(self, devices: int, rounds: int) -> str | None:
        if self.factor > 1:
            return None
        return "factor = 1: the honest vector is sent; must be above 1, for example 1000"

    def __call__(self, view: View) -> NDArray[np.float64] | Payload:
        quantizer = chain_stages(view.compressor)[-1]
        if isinstance(quantizer, ChunkQuantization):  # its codes do not depend on the length
            return view.compress(self.factor * view.honest)
        if not (count := getattr(quantizer, "scale_count", 0)):
            vector = view.honest.copy()
            vector[np.abs(vector).argmax()] *= self.factor
            return vector
        payload = view.compress(view.honest)
        scales = self.factor * np.frombuffer(payload.value_bytes, "<f8", count)
        data = scales.astype("<f8").tobytes() + payload.value_bytes[scales.nbytes :]
        values = payload.values
        with suppress(MessageError):  # then the server rejects it, and its values do not matter
            values = quantizer.read(data, b"", len(values), None).values
        return replace(payload, values=values, value_bytes=data)
