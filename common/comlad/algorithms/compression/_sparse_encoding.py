"""The sparse wire encoding, and the base class of the sparsifiers that use it.

A sparsifier keeps k of the Q coordinates of a vector. Its payload has two byte strings:

    values   the k kept values in the order of their indices, as floats of type `dtype`
    indices  the Rice code of the k ascending indices (see `_rice.py`); empty if the server has
             chosen the coordinates

Both sides know k and Q, so neither is sent. `BaseSparsifier.compress_batch` writes these bytes, and
`read_batch` checks and decodes them. The indices of many devices are coded as one batch. Each
single-vector method calls its batch method with a batch of one, and subclasses can override either.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Sequence
from math import lgamma, log
from typing import Any, cast

import numpy as np
from numpy.typing import NDArray

from comlad.algorithms.compression._float_types import FLOAT_TYPES, TWO_BYTE_TYPES, ValueType
from comlad.algorithms.compression._interface import (
    Buffer,
    CompressorCapabilities,
    Draws,
    Indices,
    Masks,
    MaskScope,
    Message,
    Payload,
    Sparsifier,
    check_indices,
    wrong_size,
)
from comlad.algorithms.compression._rice import decode_rows, encode_rows, max_index_bytes
from comlad.config.checks import require
from comlad.config.fields import Validated

Vectors = Sequence[NDArray[Any]]


class BaseSparsifier(Validated, ABC):
    """A base class for sparsifiers, whose subclasses only have to select the coordinates.

    A payload holds the kept values as floats of type `dtype`. It also holds their Rice-coded
    indices, unless the server has chosen the coordinates.
    """

    __slots__ = ()

    keep: int | float
    dtype: ValueType
    parts: int = 1

    capabilities = CompressorCapabilities(
        compresses_batches=True, reads_batches=True, reads_index_batches=True, sends_floats=True
    )

    def __post_init__(self) -> None:
        Validated.__post_init__(self)
        if isinstance(self.keep, int):
            require(self.keep >= 1, "keep", self.keep, "must be at least 1")
        else:
            requirement = "must be a fraction above 0 and at most 1"
            hint = "use an integer for a number of coordinates"
            require(0 < self.keep <= 1, "keep", self.keep, requirement, hint=hint)

    @property
    def mask_scope(self) -> MaskScope:
        return "none"

    def kept_count(self, dimension: int) -> int:
        """Return k, the number of coordinates to keep.

        An integer `keep` is a count, and a float is a fraction. So keep = 1 keeps one coordinate,
        whereas keep = 1.0 keeps all of them.
        """
        if isinstance(self.keep, int):
            return self.keep
        part_length = dimension // self.parts
        kept_per_part = max(1, round(self.keep * part_length))
        return self.parts * kept_per_part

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
        """Return the ascending indices of the coordinates to keep, for each vector.

        If `lazy` is true, a device's indices must not be drawn until the caller iterates to them.
        The caller then draws other random numbers in between, from a generator that the devices
        share.
        """

    def compress(self, vector: NDArray[Any], draws: Draws) -> Payload:
        return self.compress_batch([vector], [draws])[0]

    def compress_batch(
        self,
        vectors: Vectors,
        draws: Sequence[Draws],
        second_stage: Callable[[Payload, Draws], Payload] | None = None,
    ) -> list[Payload]:
        """Compress the vectors of several devices.

        Args:
            vectors: One vector per device, each of shape (Q,).
            draws: The source of randomness of each device.
            second_stage: If given, it compresses the kept values of each payload further.
        """
        dimension = len(vectors[0])
        write = FLOAT_TYPES[self.dtype].write
        scale = self._scale(dimension)
        # A device must finish its random rounding before the next one draws its indices.
        may_round_randomly = second_stage is not None or self.dtype in TWO_BYTE_TYPES
        selected = self._select(vectors, draws, lazy=may_round_randomly)

        payloads = []
        for vector, device_draws, indices in zip(vectors, draws, selected, strict=True):
            values = vector[indices] if scale is None else vector[indices] * scale
            payload = write(values, device_draws)
            del values  # `write` may have copied them, and they can be as large as the model
            payload.indices = indices
            if second_stage is not None:
                payload = second_stage(payload, device_draws)
            payloads.append(payload)

        sends_indices = self.mask_scope == "none"
        if sends_indices:
            index_rows = as_matrix([payload.indices for payload in payloads])
            for payload, code in zip(payloads, encode_rows(index_rows, dimension), strict=True):
                payload.index_bytes = code
        return payloads

    def read(self, values: Buffer, indices: bytes, dimension: int, mask: Indices | None) -> Payload:
        return self.read_batch([(values, indices)], dimension, [mask])[0]

    def read_batch(self, sent: Sequence[Message], dimension: int, masks: Masks) -> list[Payload]:
        """Check and decode the messages of several devices, as `read` does for one message."""
        float_type = FLOAT_TYPES[self.dtype]
        expected_size = float_type.size(self.kept_count(dimension))
        value_bytes, index_bytes = zip(*sent, strict=True)
        wrong_sizes = set(map(len, value_bytes)) - {expected_size}
        if wrong_sizes:
            raise wrong_size("values", wrong_sizes.pop(), expected_size)

        indices = read_all_indices(self, index_bytes, dimension, masks)
        values = [float_type.read(data) for data in value_bytes]
        return list(map(Payload, values, value_bytes, indices, index_bytes, strict=True))

    def read_indices(self, indices: bytes, dimension: int, mask: Indices | None) -> Indices:
        return cast("Indices", self.read_indices_batch([indices], dimension, [mask])[0])

    def read_indices_batch(self, codes: Sequence[bytes], dimension: int, masks: Masks) -> list[Any]:
        """Check and decode the indices of several messages, as `read_indices` does for one.

        Either all of the `masks` are None, or none of them is.
        """
        has_masks = masks[0] is not None
        if not has_masks:
            return list(decode_rows(codes, self.kept_count(dimension), dimension))
        if any(codes):  # the server chose the coordinates, so no indices may be sent
            raise wrong_size("indices", max(map(len, codes)), 0)
        return list(masks)

    def max_bytes(self, dimension: int) -> int:
        value_bytes = FLOAT_TYPES[self.dtype].size(self.kept_count(dimension))
        return value_bytes + self.max_index_bytes(dimension)

    def max_index_bytes(self, dimension: int) -> int:
        if self.mask_scope != "none":
            return 0
        return max_index_bytes(dimension, self.kept_count(dimension))

    def payload_bits(self, dimension: int) -> float:
        value_bytes = FLOAT_TYPES[self.dtype].size(self.kept_count(dimension))
        return self.index_bits(dimension) + 8 * value_bytes

    def index_bits(self, dimension: int) -> float:
        if self.mask_scope != "none":
            return 0.0
        return subset_bits(dimension, self.kept_count(dimension))


def read_all_indices(
    sparsifier: Sparsifier, codes: Sequence[bytes], dimension: int, masks: Masks
) -> list[Indices]:
    """Decode and check the indices of each message."""
    if CompressorCapabilities.of(sparsifier).reads_index_batches:
        return cast("BaseSparsifier", sparsifier).read_indices_batch(codes, dimension, masks)

    pairs = zip(codes, masks, strict=True)
    rows = [sparsifier.read_indices(code, dimension, mask) for code, mask in pairs]
    for indices in rows:
        check_indices(indices, sparsifier.kept_count(dimension), dimension)
    return rows


def subset_bits(dimension: int, kept: int) -> float:
    """Return the entropy in bits of a uniformly random subset of `kept` coordinates."""
    log_subsets = lgamma(dimension + 1) - lgamma(kept + 1) - lgamma(dimension - kept + 1)
    return log_subsets / log(2)


def as_matrix(rows: Sequence[Any]) -> NDArray[Any]:
    """Stack rows of equal length. A single row, which may be very long, is not copied."""
    return np.asarray(rows[0])[None] if len(rows) == 1 else np.array(rows)
