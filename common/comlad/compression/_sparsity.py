"""Base classes of the built-in sparsifiers.

Sparsifiers process the vectors of many devices as one batch. Each single-vector method calls its
batch method with a batch of one, and subclasses can override either; see `is_batched`.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Sequence
from itertools import repeat
from math import lgamma, log
from typing import Any

from numpy.typing import NDArray

from comlad.compression._float_types import FLOAT_TYPES, TWO_BYTE_TYPES, ValueType
from comlad.compression._payload import (
    Buffer,
    Indices,
    Message,
    Payload,
    Rows,
    SparseBatch,
    as_matrix,
    check_indices,
    wrong_size,
)
from comlad.compression._protocol import Draws, MaskScope, Preserved, Sparsifier, is_batched
from comlad.compression._rice import decode_rows, encode_rows, max_index_bytes
from comlad.config import Validated, require

# Stage 2 of a chain: compresses the values of a payload.
SecondStage = Callable[[Payload, Draws], Payload]


class BaseSparsifier(Validated):
    """Sends `keep` values as floats, and Rice-coded indices unless the server chose them."""

    __slots__ = ()

    keep: int | float
    dtype: ValueType

    def __post_init__(self) -> None:
        Validated.__post_init__(self)
        if isinstance(keep := self.keep, int):
            require(keep >= 1, "keep", keep, "must be at least 1")
        else:
            hint = "use an integer for a number of coordinates"
            require(0 < keep <= 1, "keep", keep, "must be a fraction above 0 and at most 1", hint)

    @property
    def mask_scope(self) -> MaskScope:
        return "none"

    def kept_count(self, dimension: int) -> int:
        return kept_count(self.keep, dimension)

    def check(self, dimension: int) -> None:
        fits = kept_count(self.keep, dimension) <= dimension
        require(fits, "keep", self.keep, f"must be at most the vector length ({dimension})")

    def delta(self, dimension: int) -> float | None:
        return None

    def _scale(self, dimension: int) -> float | None:
        """The factor by which the kept values are multiplied, if any."""
        return None

    def _payloads(
        self,
        vectors: Sequence[NDArray[Any]],
        draws: Sequence[Draws],
        rows: Iterable[Indices],
        second: SecondStage | None,
    ) -> list[Payload]:
        """Select, scale and encode each vector's values at its row of indices."""
        dimension, payloads, kept = len(vectors[0]), [], []
        write, scale = FLOAT_TYPES[self.dtype].write, self._scale(dimension)
        for vector, own, indices in zip(vectors, draws, rows, strict=True):
            payload = write(vector[indices] * scale if scale else vector[indices], own)
            payload.indices = indices
            payloads.append(second(payload, own) if second else payload)
            kept.append(indices)
        if self.mask_scope == "none":
            codes = encode_rows(as_matrix(kept), dimension)
            for payload, code in zip(payloads, codes, strict=True):
                payload.index_bytes = code
        return payloads

    def read(self, values: Buffer, indices: bytes, dimension: int, mask: Indices | None) -> Payload:
        return self.read_batch([(values, indices)], dimension, [mask])[0]

    def read_batch(
        self, messages: Sequence[Message], dimension: int, masks: Sequence[Indices | None]
    ) -> SparseBatch:
        floats = FLOAT_TYPES[self.dtype]
        size = floats.size(self.kept_count(dimension))
        values, codes = zip(*messages, strict=True)
        for found in set(map(len, values)) - {size}:
            raise wrong_size("values", found, size)
        kept = read_all_indices(self, codes, dimension, masks)  # type: ignore[arg-type]  # subclasses add `compress`
        if len(values) == 1 or self.dtype in TWO_BYTE_TYPES:
            return SparseBatch([*map(floats.read, values)], values, kept, codes)
        matrix = floats.read(b"".join(values)).reshape(len(values), -1)
        return SparseBatch(matrix, values, kept, codes)

    def read_indices(self, indices: bytes, dimension: int, mask: Indices | None) -> Indices:
        return self.read_indices_batch([indices], dimension, [mask])[0]

    def read_indices_batch(
        self, codes: Sequence[bytes], dimension: int, masks: Sequence[Any]
    ) -> Rows:
        if masks[0] is None:
            return decode_rows(codes, self.kept_count(dimension), dimension)
        if any(codes):
            raise wrong_size("indices", max(map(len, codes)), 0)
        return masks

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


class DataIndependentSparsifier(BaseSparsifier, ABC):
    """A sparsifier that chooses coordinates without looking at their values.

    It accesses a vector only through `len(vector)` and a single `vector[indices]`, so a caller can
    pass an object that computes just those coordinates.
    """

    __slots__ = ()

    @property
    def preserves(self) -> Preserved:
        return FLOAT_TYPES[self.dtype].preserves if self.mask_scope == "round" else "nothing"

    @abstractmethod
    def mask(self, dimension: int, key: bytes) -> Indices: ...

    def compress(self, vector: NDArray[Any], draws: Draws) -> Payload:
        return self.compress_batch([vector], [draws])[0]

    def compress_batch(
        self,
        vectors: Sequence[NDArray[Any]],
        draws: Sequence[Draws],
        second: SecondStage | None = None,
    ) -> list[Payload]:
        dimension = len(vectors[0])
        if second or self.dtype in TWO_BYTE_TYPES or not is_batched(self, "draw_indices"):
            # Lazy: a device must finish its random rounding before the next one draws its indices.
            rows = (self.draw_indices(dimension, own) for own in draws)
            return self._payloads(vectors, draws, rows, second)
        return self._payloads(vectors, draws, self.draw_indices_batch(dimension, draws), None)

    def draw_indices(self, dimension: int, draws: Draws) -> Indices:
        """The indices of the kept coordinates, ascending."""
        return self.draw_indices_batch(dimension, [draws])[0]

    def draw_indices_batch(self, dimension: int, draws: Sequence[Draws]) -> Rows:
        return [self.mask(dimension, own.mask_key) for own in draws]


def read_all_indices(
    sparsifier: Sparsifier,
    codes: Sequence[bytes],
    dimension: int,
    masks: Sequence[Indices | None],
) -> Rows:
    """Decode and check the indices of each message."""
    if isinstance(sparsifier, BaseSparsifier) and is_batched(sparsifier, "read_indices"):
        return sparsifier.read_indices_batch(codes, dimension, masks)
    rows = list(map(sparsifier.read_indices, codes, repeat(dimension), masks))
    for indices in rows:
        check_indices(indices, sparsifier.kept_count(dimension), dimension)
    return rows


def kept_count(keep: int | float, dimension: int) -> int:
    """The number of kept coordinates: keep = 1 is one of them, but keep = 1.0 is all Q."""
    return keep if isinstance(keep, int) else max(1, round(keep * dimension))


def subset_bits(dimension: int, kept: int) -> float:
    """The entropy of a uniformly random subset: log₂ of the number of subsets."""
    whole, part, rest = (lgamma(count + 1) for count in (dimension, kept, dimension - kept))
    return (whole - part - rest) / log(2)
