"""The format and base class of the built-in sparsifiers, and top-k.

Sparsifiers Rice-code the indices of many devices as one batch. Each single-vector method calls its
batch method with a batch of one, and subclasses can override either; see `is_batched`.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from itertools import repeat
from math import lgamma, log
from typing import Any, cast

import numpy as np
from numpy.typing import NDArray

from comlad.compression._chunk_quantization import chunk_rows
from comlad.compression._float_types import FLOAT_TYPES, TWO_BYTE_TYPES, ValueType
from comlad.compression._protocol import (
    Buffer,
    Draws,
    Indices,
    Masks,
    MaskScope,
    Message,
    Payload,
    Preserved,
    Sparsifier,
    check_indices,
    is_batched,
    wrong_size,
)
from comlad.compression._rice import decode_rows, encode_rows, max_index_bytes
from comlad.config import PositiveInt, Validated, require
from comlad.errors import MessageError

Vectors = Sequence[NDArray[Any]]


class BaseSparsifier(Validated, ABC):
    """Sends `keep` values as floats, and Rice-coded indices unless the server chose them."""

    __slots__ = ()

    keep: int | float
    dtype: ValueType
    parts: int = 1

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
        """The number of kept coordinates: keep = 1 is one of them, but keep = 1.0 is all Q."""
        if isinstance(self.keep, int):
            return self.keep
        return self.parts * max(1, round(self.keep * (dimension // self.parts)))

    def check(self, dimension: int) -> None:
        fits = self.keep <= dimension
        require(fits, "keep", self.keep, f"must be at most the vector length ({dimension})")

    def delta(self, dimension: int) -> float | None:
        return None

    def _scale(self, dimension: int) -> float | None:
        """The factor by which the kept values are multiplied, if any."""
        return None

    @abstractmethod
    def _select(self, vectors: Vectors, draws: Sequence[Draws], lazy: bool) -> Iterable[Indices]:
        """The kept coordinates of each vector; if `lazy`, each is drawn only when it is needed."""

    def compress(self, vector: NDArray[Any], draws: Draws) -> Payload:
        return self.compress_batch([vector], [draws])[0]

    def compress_batch(
        self,
        vectors: Vectors,
        draws: Sequence[Draws],
        second_stage: Callable[[Payload, Draws], Payload] | None = None,
    ) -> list[Payload]:
        dimension = len(vectors[0])
        payloads = []
        write = FLOAT_TYPES[self.dtype].write
        scale = self._scale(dimension)
        # A device must finish its random rounding before the next one draws its indices.
        rows = self._select(vectors, draws, lazy=bool(second_stage) or self.dtype in TWO_BYTE_TYPES)
        for vector, own, indices in zip(vectors, draws, rows, strict=True):
            payload = write(vector[indices] * scale if scale else vector[indices], own)
            payload.indices = indices
            payloads.append(second_stage(payload, own) if second_stage else payload)
        if self.mask_scope == "none":
            codes = encode_rows(_as_matrix([payload.indices for payload in payloads]), dimension)
            for payload, code in zip(payloads, codes, strict=True):
                payload.index_bytes = code
        return payloads

    def read(self, values: Buffer, indices: bytes, dimension: int, mask: Indices | None) -> Payload:
        return self.read_batch([(values, indices)], dimension, [mask])[0]

    def read_batch(self, sent: Sequence[Message], dimension: int, masks: Masks) -> list[Payload]:
        floats = FLOAT_TYPES[self.dtype]
        size = floats.size(self.kept_count(dimension))
        values, codes = zip(*sent, strict=True)
        for found in set(map(len, values)) - {size}:
            raise wrong_size("values", found, size)
        kept = read_all_indices(self, codes, dimension, masks)
        return list(map(Payload, map(floats.read, values), values, kept, codes))

    def read_indices(self, indices: bytes, dimension: int, mask: Indices | None) -> Indices:
        return cast("Indices", self.read_indices_batch([indices], dimension, [mask])[0])

    def read_indices_batch(self, codes: Sequence[bytes], dimension: int, masks: Masks) -> list[Any]:
        if masks[0] is None:
            return list(decode_rows(codes, self.kept_count(dimension), dimension))
        if any(codes):
            raise wrong_size("indices", max(map(len, codes)), 0)
        return list(masks)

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


@dataclass(frozen=True, slots=True)
class TopK(BaseSparsifier):
    """Top-k: the k coordinates of largest magnitude (Stich et al., NeurIPS 2018, 1809.07599).

    ‖C(g) − g‖² ≤ (1 − k/Q) ‖g‖², with equality if all magnitudes are equal, so α = k/Q.
    Biased; needs error feedback. Ties go to the lowest index. NaN counts as the largest
    magnitude, so that the server sees and rejects it. The indices are sent Rice-coded.

    With `chunk`, each chunk of the vector keeps its share of k, rounded up or down, as in
    SparseLoCo (arXiv 2508.15706, chunks of 4,096). Chunking ensures that layers with small values
    are updated too. α is the smallest fraction that any chunk keeps. The server rejects an update
    with the wrong number of indices in any chunk.

    Args:
        keep: k, the number of coordinates to keep, or a fraction of Q.
        dtype: The float type in which values are sent; see identity.
        chunk: The number of coordinates per chunk (default: the whole vector).
    """

    keep: int | float
    dtype: ValueType = "float32"
    chunk: PositiveInt | None = None

    @property
    def preserves(self) -> Preserved:
        return "nothing" if self.dtype in TWO_BYTE_TYPES else "equality"

    def check(self, dimension: int) -> None:
        BaseSparsifier.check(self, dimension)
        requirement = f"must leave at least one coordinate per chunk of {self.chunk}"
        require(bool(self._chunks(dimension)[1].all()), "keep", self.keep, requirement)

    def _select(self, vectors: Vectors, draws: Sequence[Draws], lazy: bool) -> Iterable[Indices]:
        n = len(vectors)
        dimension = len(vectors[0])
        if self.chunk is not None:
            _, counts = self._chunks(dimension)
            return [_largest_of_chunks(vector, self.chunk, counts) for vector in vectors]
        flat = _largest_of_rows(_as_matrix(vectors), np.full(n, self.kept_count(dimension)))
        return list(flat.reshape(n, -1) - dimension * np.arange(n)[:, None])

    def read_indices_batch(self, codes: Sequence[bytes], dimension: int, masks: Masks) -> list[Any]:
        rows = BaseSparsifier.read_indices_batch(self, codes, dimension, masks)
        if self.chunk is not None:
            bounds, counts = self._chunks(dimension)
            for kept in rows:
                found = np.diff(np.searchsorted(kept, bounds))
                if (wrong := found != counts).any():
                    at = wrong.argmax()
                    message = f"expected {counts[at]} indices in chunk {at}, but got {found[at]}"
                    raise MessageError(message, key="indices")
        return rows

    def alpha(self, dimension: int) -> float:
        bounds, counts = self._chunks(dimension)
        return float((counts / np.diff(bounds)).min()) * (1 - FLOAT_TYPES[self.dtype].delta)

    def _chunks(self, dimension: int) -> tuple[Indices, NDArray[np.int64]]:
        """The chunk boundaries from 0 to Q, and the number of coordinates kept per chunk."""
        length = min(self.chunk or dimension, dimension)
        bounds = np.append(np.arange(0, dimension, length), dimension)
        return bounds, np.diff(bounds * self.kept_count(dimension) // dimension)


def _as_matrix(rows: Sequence[Any]) -> NDArray[Any]:
    """Stack rows of equal length. A single row, which may be very long, is not copied."""
    return np.asarray(rows[0])[None] if len(rows) == 1 else np.array(rows)


def _largest_of_chunks(vector: NDArray[Any], chunk: int, counts: NDArray[np.int64]) -> Indices:
    blocks = [
        start + _largest_of_rows(rows, counts[start // chunk :][: len(rows)])
        for start, rows in chunk_rows(vector, chunk)
    ]
    return np.concatenate(blocks)


def _largest_of_rows(rows: NDArray[Any], counts: NDArray[np.int64]) -> Indices:
    """The flat indices of each row's largest magnitudes, ascending; ties go to the lowest index."""
    keys = np.abs(rows).view(f"i{rows.itemsize}")  # same order as the floats, with NaN on top
    most = int(counts.max())
    largest = np.sort(np.partition(keys, -most, axis=1)[:, -most:], axis=1)
    limits = largest[np.arange(len(rows)), -counts][:, None]
    chosen = keys >= limits
    if np.count_nonzero(chosen) > counts.sum():
        equal = keys == limits
        room = counts - (largest > limits).sum(axis=1)
        chosen &= ~equal | (equal.cumsum(axis=1) <= room[:, None])
    return np.flatnonzero(chosen)


def read_all_indices(
    sparsifier: Sparsifier, codes: Sequence[bytes], dimension: int, masks: Masks
) -> list[Indices]:
    """Decode and check the indices of each message."""
    if isinstance(sparsifier, BaseSparsifier) and is_batched(sparsifier, "read_indices"):
        return sparsifier.read_indices_batch(codes, dimension, masks)
    rows = list(map(sparsifier.read_indices, codes, repeat(dimension), masks))
    for indices in rows:
        check_indices(indices, sparsifier.kept_count(dimension), dimension)
    return rows


def subset_bits(dimension: int, kept: int) -> float:
    """The entropy of a uniformly random subset: log₂ of the number of subsets."""
    whole, part, rest = (lgamma(count + 1) for count in (dimension, kept, dimension - kept))
    return (whole - part - rest) / log(2)
