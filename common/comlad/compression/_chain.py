"""Two-stage compression: a sparsifier, then a compressor for the kept values."""

from bisect import bisect_right
from collections.abc import Sequence
from dataclasses import dataclass
from math import inf
from typing import Any, cast

import numpy as np
from numpy.typing import NDArray

from comlad.compression._float_types import TWO_BYTE_TYPES
from comlad.compression._identity import Identity
from comlad.compression._payload import Buffer, Indices, Payload
from comlad.compression._protocol import (
    Compressor,
    DataIndependentSparsifier,
    Draws,
    HasErrorBounds,
    MaskScope,
    Preserved,
    Sparsifier,
    SupportsMask,
    alpha_from_delta,
    mask_scope,
    preserved_structure,
)
from comlad.compression._rice import mean_index_bits
from comlad.compression._sparsity import BaseSparsifier
from comlad.config import error_context, invalid, require
from comlad.errors import ConfigError

# From the weakest to the strongest.
_PRESERVED: tuple[Preserved, ...] = ("nothing", "equality", "linearity")


@dataclass(frozen=True, slots=True)
class Chain:
    """Keep some coordinates, then compress their values: C(g) = C₂(C₁(g)).

    If both stages are unbiased, so is the chain, with 1 + δ = (1 + δ₁)(1 + δ₂), where δ₂ is
    that for vectors of the kept values: with y = C₁(g),
    E‖C₂(y) − g‖² = E‖C₂(y) − y‖² + E‖y − g‖² ≤ δ₂(1 + δ₁)‖g‖² + δ₁‖g‖².
    If stage 1 does not scale the kept values, α = α₁α₂, since y and C₂(y) are then
    orthogonal to y − g.

    Args:
        first: The sparsifier. It rounds the kept values to its float type before stage 2
            compresses them; "float64" avoids this.
        second: The compressor of the vector of kept values.
    """

    first: Sparsifier
    second: Compressor

    @property
    def mask_scope(self) -> MaskScope:
        return mask_scope(self.first)

    @property
    def preserves(self) -> Preserved:
        return min(map(preserved_structure, chain_stages(self)), key=_PRESERVED.index)

    @property
    def parts(self) -> int:
        return cast("SupportsMask", self.first).parts

    def mask(self, dimension: int, key: bytes) -> Indices:
        return cast("SupportsMask", self.first).mask(dimension, key)

    def check(self, dimension: int) -> None:
        with error_context("stage 1"):
            self.first.check(dimension)
        with error_context("stage 2"):
            self.second.check(self.first.kept_count(dimension))

    def compress(self, vector: NDArray[np.float64], draws: Draws) -> Payload:
        return self._compress_values(self.first.compress(vector, draws), draws)

    def draw_indices(self, dimension: int, draws: Draws) -> Indices:
        return cast("DataIndependentSparsifier", self.first).draw_indices(dimension, draws)

    def compress_kept(
        self, dimension: int, indices: Indices, values: NDArray[Any], draws: Draws
    ) -> Payload:
        first = cast("DataIndependentSparsifier", self.first)
        return self._compress_values(first.compress_kept(dimension, indices, values, draws), draws)

    def _compress_values(self, sparse: Payload, draws: Draws) -> Payload:
        dense = self.second.compress(sparse.values.astype(np.float64, copy=False), draws)
        if sparse.indices is None or dense.indices is not None:
            requirement = "the payload of the first must have indices, that of the second none"
            raise ConfigError(f"{self.first} and {self.second}: {requirement}")
        return Payload(dense.values, dense.value_bytes, sparse.indices, sparse.index_bytes)

    def read(self, values: Buffer, indices: bytes, dimension: int, mask: Indices | None) -> Payload:
        dense = self.second.read(values, b"", self.first.kept_count(dimension), None)
        kept = self.first.read_indices(indices, dimension, mask)
        return Payload(dense.values, values, kept, indices)

    def max_bytes(self, dimension: int) -> int:
        values = self.second.max_bytes(self.first.kept_count(dimension))
        return self.first.max_index_bytes(dimension) + values

    def delta(self, dimension: int) -> float | None:
        if not (isinstance(self.first, HasErrorBounds) and isinstance(self.second, HasErrorBounds)):
            return None
        delta1 = self.first.delta(dimension)
        delta2 = self.second.delta(self.first.kept_count(dimension))
        return None if delta1 is None or delta2 is None else (1 + delta1) * (1 + delta2) - 1

    def alpha(self, dimension: int) -> float | None:
        if not (isinstance(self.first, HasErrorBounds) and isinstance(self.second, HasErrorBounds)):
            return None
        if self.first.delta(dimension) is not None:
            return alpha_from_delta(self.delta(dimension))
        alpha1 = self.first.alpha(dimension)
        alpha2 = self.second.alpha(self.first.kept_count(dimension))
        return None if alpha1 is None or alpha2 is None else alpha1 * alpha2

    def payload_bits(self, dimension: int) -> float:
        count = self.first.kept_count(dimension)
        if isinstance(self.second, HasErrorBounds):
            values = self.second.payload_bits(count)
        else:
            values = 8 * self.second.max_bytes(count)
        return self.first.index_bits(dimension) + values


def chain_compressors(stages: Sequence[Compressor]) -> Compressor:
    """Combine one or two compressors into one.

    Raises:
        ConfigError: There are more or fewer, or the two cannot follow each other.
    """
    if not 1 <= len(stages) <= 2:
        requirement = "must be one compressor, or two: a sparsifier and a compressor for its values"
        raise invalid("[[compressor]]", [_kind_of(stage) for stage in stages], requirement)
    if len(stages) == 1:
        return stages[0]
    first, second = stages
    if not isinstance(first, Sparsifier):
        requirement = "must be a sparsifier, such as random-sparsification or top-k"
        raise invalid("[[compressor]] stage 1 kind", _kind_of(first), requirement)
    if isinstance(second, Sparsifier):
        requirement = "must compress what stage 1 keeps, as qsgd does; not a second sparsifier"
        raise invalid("[[compressor]] stage 2 kind", _kind_of(second), requirement)
    if isinstance(first, BaseSparsifier) and first.dtype in TWO_BYTE_TYPES:
        requirement = "must be float64 or float32, since stage 2 determines the sent values"
        raise invalid("[[compressor]] stage 1 dtype", first.dtype, requirement)
    return Chain(first, second)


def chain_stages(compressor: Compressor) -> tuple[Compressor, ...]:
    """The compressors that `chain_compressors` would combine into this one."""
    if isinstance(compressor, Chain):
        return compressor.first, compressor.second
    return (compressor,)


def keep_for_bits(bits: float, compressor: Compressor) -> float:
    """The fraction `keep`, up to 1, with which a long vector takes so many bits a coordinate.

    Values, scales and the Rice code of evenly spread indices count.

    Args:
        bits: For each coordinate of the whole vector.
        compressor: A built-in sparsifier, or a chain that begins with one; its `keep` is ignored.

    Raises:
        ConfigError: `bits` is no positive number, or the compressor has no `keep`.
    """
    require(0 < bits < inf, "bits", bits, "must be a positive number")
    first, *second = chain_stages(compressor)
    if not isinstance(first, BaseSparsifier):
        raise invalid("kind", _kind_of(first), "must be a sparsifier, such as turns or top-k")
    values, length = second[0] if second else Identity(first.dtype), 10**7

    def size(count: int) -> float:
        indices = mean_index_bits(length, count) if mask_scope(compressor) == "none" else 0
        return 8 * values.max_bytes(count) + indices

    return max(bisect_right(range(1, length + 1), bits * length, key=size), 1) / length


def _kind_of(compressor: Compressor) -> str:
    # Imported here because the package, which has the registry, imports this module.
    from comlad.compression import COMPRESSORS

    return COMPRESSORS.kind_of(compressor)
