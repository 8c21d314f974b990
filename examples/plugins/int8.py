from dataclasses import dataclass

import numpy as np

from comlad.algorithms.compression import Payload
from comlad.errors import MessageError


@dataclass(frozen=True)
class Int8:
    """Stochastic rounding to one byte per coordinate, with a float32 scale."""

    def check(self, dimension):
        """Accept models of any size."""

    def max_bytes(self, dimension):
        return 4 + dimension

    def compress(self, vector, draws):
        scale = np.array(np.abs(vector).max() / 126 or 1, "<f4")
        codes = np.floor(vector / scale + draws.rng.random(len(vector))).astype(np.int8)
        return self.read(scale.tobytes() + codes.tobytes(), b"", len(vector), None)

    def read(self, values, indices, dimension, mask):
        if len(values) != 4 + dimension or indices:
            raise MessageError(f"{len(values)} + {len(indices)} bytes: must be {4 + dimension} + 0")
        scale = np.frombuffer(values, "<f4", 1).item()
        return Payload(scale * np.frombuffer(values, np.int8, offset=4), values)
