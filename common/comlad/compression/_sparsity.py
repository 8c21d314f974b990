"""The base of sparsifiers: the number of kept coordinates, and the bytes of their payloads."""

from functools import lru_cache
from math import lgamma, log
from typing import Any

from numpy.typing import NDArray

from comlad.compression._float_types import FLOAT_TYPES, ValueType
from comlad.compression._payload import Buffer, Indices, Payload, require_sizes
from comlad.compression._protocol import Draws, MaskScope
from comlad.compression._rice import decode_indices, encode_indices, max_index_bytes
from comlad.config import require
from comlad.errors import MessageError


class BaseSparsifier:
    """Sends `keep` values as floats, and a Rice code of indices that the server did not choose."""

    __slots__ = ()

    keep: int | float
    dtype: ValueType

    @property
    def mask_scope(self) -> MaskScope:
        return "none"

    def kept_count(self, dimension: int) -> int:
        return kept_count(self.keep, dimension)

    def check(self, dimension: int) -> None:
        requirement = f"must be at most {dimension}, the length of the vector"
        require(kept_count(self.keep, dimension) <= dimension, "keep", self.keep, requirement)

    def _payload(
        self, dimension: int, indices: Indices, values: NDArray[Any], draws: Draws
    ) -> Payload:
        """The payload of a vector that has these values at these indices."""
        rounded = FLOAT_TYPES[self.dtype].write(values, draws)
        code = encode_indices(indices, dimension) if self.mask_scope == "none" else b""
        return Payload(rounded.values, rounded.value_bytes, indices, code)

    def read(self, values: Buffer, indices: bytes, dimension: int, mask: Indices | None) -> Payload:
        count, floats = self.kept_count(dimension), FLOAT_TYPES[self.dtype]
        require_sizes(values, b"", floats.size(count))
        kept = self.read_indices(indices, dimension, mask)
        return Payload(floats.read(values), values, kept, indices)

    def read_indices(self, indices: bytes, dimension: int, mask: Indices | None) -> Indices:
        if mask is None:
            return decode_indices(indices, self.kept_count(dimension), dimension)
        if indices:
            raise MessageError(
                f"{len(indices)} bytes of indices: must be none, the server has them"
            )
        return mask

    def max_bytes(self, dimension: int) -> int:
        values = FLOAT_TYPES[self.dtype].size(self.kept_count(dimension))
        return values + self.max_index_bytes(dimension)

    def max_index_bytes(self, dimension: int) -> int:
        is_sent = self.mask_scope == "none"
        return max_index_bytes(dimension, self.kept_count(dimension)) if is_sent else 0

    def payload_bits(self, dimension: int) -> float:
        values = FLOAT_TYPES[self.dtype].size(self.kept_count(dimension))
        return self.index_bits(dimension) + 8 * values

    def index_bits(self, dimension: int) -> float:
        is_sent = self.mask_scope == "none"
        return subset_bits(dimension, self.kept_count(dimension)) if is_sent else 0.0


def check_keep(keep: int | float) -> None:
    """Raise ConfigError unless `keep` is a positive integer or a fraction up to 1."""
    if isinstance(keep, int):
        require(keep >= 1, "keep", keep, "must be at least 1 coordinate")
    else:
        requirement = "must be a fraction between 0 and 1, or a whole number of coordinates"
        require(0 < keep <= 1, "keep", keep, requirement)


@lru_cache(typed=True)  # asked for with every vector; 1 is one coordinate, and 1.0 all
def kept_count(keep: int | float, dimension: int) -> int:
    """Number of kept coordinates of a vector of length Q."""
    if isinstance(keep, int):
        return keep
    return max(1, round(keep * dimension))


def subset_bits(dimension: int, kept: int) -> float:
    """Entropy of a uniformly drawn subset, log₂ of the number of subsets."""
    whole, part, rest = (lgamma(count + 1) for count in (dimension, kept, dimension - kept))
    return (whole - part - rest) / log(2)
