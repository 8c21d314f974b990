"""Random sparsification (Rand-k)."""

from dataclasses import dataclass
from typing import Any, Literal

import numpy as np
from numpy.typing import NDArray

from comlad.compression._float_types import FLOAT_TYPES, ValueType
from comlad.compression._payload import Indices, Payload
from comlad.compression._protocol import Draws, MaskScope, Preserved, alpha_from_delta
from comlad.compression._random_subsets import draw_subset, keyed_subset
from comlad.compression._sparsity import BaseSparsifier, check_keep, kept_count
from comlad.config import require

_MASK_SCOPES: dict[str, MaskScope] = {"seeded": "device", "common": "round"}


@dataclass(frozen=True, slots=True)
class RandomSparsification(BaseSparsifier):
    """Random sparsification, Rand-k: Q̂ uniformly drawn coordinates times Q/Q̂ (LAD, Section V).

    Unbiased, with E‖C(g) − g‖² = (Q/Q̂ − 1) ‖g‖². With scaled = false the factor Q/Q̂ is left
    out: biased, with E‖C(g) − g‖² = (1 − Q̂/Q) ‖g‖², for methods with error feedback.

    With index = "seeded" the server sends each device a 16-byte key in every round, which
    determines the coordinates: no indices are sent, and a Byzantine device cannot choose which
    coordinates it corrupts.

    With index = "common" all devices of a round get the same key, as in RoSDHB (Gupta et al.,
    AISTATS 2026, arXiv 2508.17129): no indices are sent, all vectors have the same non-zero
    coordinates, which helps coordinate-wise aggregators, and C is one linear map for all
    devices. But the error of the devices' mean does not fall with their number, and Byzantine
    devices know the coordinates before they reply.

    Args:
        keep: Q̂, the number of coordinates kept, or a fraction of Q.
        index: How the server learns the indices. "auto": the device draws them, and sends them in
            a Rice code. Chosen by the server: "seeded", for each device; "common", the same for
            all devices of a round.
        dtype: The type in which values are sent; "float16" and "bfloat16" as in identity.
        parts: Number of parts of equal length into which the vector is divided. The same
            Q̂/parts coordinates are kept in each, for instance in the real and the imaginary
            part of a coded vector. More than 1 needs index = "common".
        scaled: Whether the kept coordinates are multiplied by Q/Q̂.
    """

    keep: int | float
    index: Literal["auto", "seeded", "common"] = "auto"
    dtype: ValueType = "float32"
    parts: int = 1
    scaled: bool = True

    def __post_init__(self) -> None:
        check_keep(self.keep)
        requirement = 'must be 1, or more if index = "common"'
        allowed = self.parts == 1 or (self.parts > 1 and self.index == "common")
        require(allowed, "parts", self.parts, requirement)

    @property
    def mask_scope(self) -> MaskScope:
        return _MASK_SCOPES.get(self.index, "none")

    @property
    def preserves(self) -> Preserved:
        return FLOAT_TYPES[self.dtype].preserves if self.index == "common" else "nothing"

    def kept_count(self, dimension: int) -> int:
        if isinstance(self.keep, int):
            return self.keep
        return self.parts * kept_count(self.keep, dimension // self.parts)

    def check(self, dimension: int) -> None:
        BaseSparsifier.check(self, dimension)
        requirement = f"must divide {dimension}, the length of the vector, and the kept values"
        divides = dimension % self.parts == self.kept_count(dimension) % self.parts == 0
        require(divides, "parts", self.parts, requirement)

    def mask(self, dimension: int, key: bytes) -> Indices:
        return keyed_subset(key, dimension, self.kept_count(dimension), self.parts)

    def compress(self, vector: NDArray[np.float64], draws: Draws) -> Payload:
        indices = self.draw_indices(len(vector), draws)
        return self.compress_kept(len(vector), indices, vector[indices], draws)

    def draw_indices(self, dimension: int, draws: Draws) -> Indices:
        if self.index in _MASK_SCOPES:
            return self.mask(dimension, draws.mask_key)
        return draw_subset(draws.rng, dimension, self.kept_count(dimension))

    def compress_kept(
        self, dimension: int, indices: Indices, values: NDArray[Any], draws: Draws
    ) -> Payload:
        if self.scaled:
            values = values * (dimension / len(indices))
        return self._payload(dimension, indices, values, draws)

    def delta(self, dimension: int) -> float | None:
        if not self.scaled:
            return None
        return dimension / self.kept_count(dimension) * (1 + FLOAT_TYPES[self.dtype].delta) - 1

    def alpha(self, dimension: int) -> float | None:
        if not self.scaled:
            return self.kept_count(dimension) / dimension * (1 - FLOAT_TYPES[self.dtype].delta)
        return alpha_from_delta(self.delta(dimension))
