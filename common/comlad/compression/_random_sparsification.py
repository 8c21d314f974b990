"""Random sparsification (Rand-k)."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal

from comlad.compression._float_types import FLOAT_TYPES, ValueType
from comlad.compression._payload import Indices, Rows
from comlad.compression._protocol import Draws, MaskScope, Preserved, alpha_from_delta
from comlad.compression._random_subsets import draw_subsets, keyed_subset
from comlad.compression._sparsity import DataIndependentSparsifier, kept_count
from comlad.config import PositiveInt, require

_MASK_SCOPES: dict[str, MaskScope] = {"seeded": "device", "common": "round"}


@dataclass(frozen=True, slots=True)
class RandomSparsification(DataIndependentSparsifier):
    """Random sparsification, Rand-k: keep Q̂ random coordinates, scaled by Q/Q̂ (LAD, Section V).

    Unbiased, with E‖C(g) − g‖² = (Q/Q̂ − 1) ‖g‖². With scaled = false it is biased, with
    E‖C(g) − g‖² = (1 − Q̂/Q) ‖g‖², and needs error feedback.

    With index = "seeded", the server sends each device a new 16-byte key in every round, which
    determines the coordinates. No indices are sent, and a Byzantine device cannot choose which
    coordinates to corrupt.

    With index = "common", all devices get the same key in a round, as in RoSDHB (Gupta et al.,
    AISTATS 2026, arXiv 2508.17129). All updates then have the same non-zero coordinates, which
    helps coordinate-wise aggregators, and C is the same linear map for all devices. However,
    averaging over more devices no longer reduces the compression error, and Byzantine devices know
    the coordinates before they reply.

    Args:
        keep: Q̂, the number of coordinates to keep, or a fraction of Q.
        index: How the coordinates are chosen. "auto": each device draws them and sends them
            Rice-coded. "seeded": the server chooses them for each device. "common": the server
            chooses the same ones for all devices in a round.
        dtype: The float type in which values are sent; see identity.
        parts: Split the vector into this many equal segments, and keep the same Q̂/parts
            coordinates in each, for example in the real and imaginary parts of a coded vector.
            A value above 1 requires index = "common".
        scaled: Multiply the kept coordinates by Q/Q̂.
    """

    keep: int | float
    index: Literal["auto", "seeded", "common"] = "auto"
    dtype: ValueType = "float32"
    parts: PositiveInt = 1
    scaled: bool = True

    def __post_init__(self) -> None:
        DataIndependentSparsifier.__post_init__(self)
        is_allowed = self.parts == 1 or self.index == "common"
        requirement = 'must be 1 unless index = "common"'
        require(is_allowed, "parts", self.parts, requirement, code="conflict")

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
        DataIndependentSparsifier.check(self, dimension)
        kept = self.kept_count(dimension)
        requirement = f"must divide both the vector length ({dimension}) and keep ({kept})"
        divides = dimension % self.parts == kept % self.parts == 0
        require(divides, "parts", self.parts, requirement)

    def mask(self, dimension: int, key: bytes) -> Indices:
        return keyed_subset(key, dimension, self.kept_count(dimension), self.parts)

    def draw_indices_batch(self, dimension: int, draws: Sequence[Draws]) -> Rows:
        if self.index in _MASK_SCOPES:
            return DataIndependentSparsifier.draw_indices_batch(self, dimension, draws)
        return draw_subsets(draws, dimension, self.kept_count(dimension))

    def _scale(self, dimension: int) -> float | None:
        return dimension / self.kept_count(dimension) if self.scaled else None

    def delta(self, dimension: int) -> float | None:
        if not self.scaled:
            return None
        return dimension / self.kept_count(dimension) * (1 + FLOAT_TYPES[self.dtype].delta) - 1

    def alpha(self, dimension: int) -> float | None:
        if not self.scaled:
            return self.kept_count(dimension) / dimension * (1 - FLOAT_TYPES[self.dtype].delta)
        return alpha_from_delta(self.delta(dimension))
