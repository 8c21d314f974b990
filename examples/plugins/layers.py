"""An aggregator, an attack and a compressor that work layer by layer."""

from dataclasses import dataclass

import numpy as np

from comlad.algorithms.compression import (
    LayerwiseCompressor,
    Payload,
    decode_indices,
    encode_indices,
    max_index_bytes,
)
from comlad.errors import MessageError


@dataclass(frozen=True)
class ClipLayers:
    """Clip each layer to its median norm, and average."""

    def __call__(self, vectors, context):
        means = []
        for layer in context.tensors.split(vectors).values():
            norms = np.linalg.norm(layer.astype(np.float64), axis=1)
            factors = np.minimum(np.median(norms) / np.maximum(norms, 1e-30), 1)
            means.append(factors @ layer / len(layer))
        return np.concatenate(means)


@dataclass(frozen=True)
class FlipBiases:
    """Negate the updates of the biases, and leave the weights honest."""

    def __call__(self, view):
        vector = view.honest.copy()
        for name, tensor in view.tensors.items():
            if name.endswith("bias"):
                vector[tensor.slice] *= -1
        return vector


@dataclass(frozen=True)
class LayerTopK(LayerwiseCompressor):
    """Keep the largest values of each layer."""

    keep: float = 0.1

    def counts(self):
        return [max(1, round(self.keep * tensor.size)) for tensor in self.tensors.values()]

    def check(self, dimension):
        """Accept models of any size."""

    def max_bytes(self, dimension):
        count = sum(self.counts())
        return 4 * count + max_index_bytes(dimension, count)

    def compress(self, vector, draws):
        kept = []
        for tensor, count in zip(self.tensors.values(), self.counts(), strict=True):
            largest = np.argsort(np.abs(vector[tensor.slice]), kind="stable")[-count:]
            kept.append(tensor.slice.start + np.sort(largest))
        indices = np.concatenate(kept)
        values = vector[indices].astype("<f4")
        return Payload(values, values.tobytes(), indices, encode_indices(indices, len(vector)))

    def read(self, values, indices, dimension, mask):
        count = sum(self.counts())
        if len(values) != 4 * count:
            raise MessageError(f"expected {count} values, but got {len(values)} bytes")
        kept = decode_indices(indices, count, dimension)
        return Payload(np.frombuffer(values, "<f4"), values, kept, indices)
