"""Compare a tensor with a distant copy of it, from a few numbers and up to rounding.

A checksum cannot tell rounding from training. A *sketch* can: it holds random projections of all
values, so the distance between two sketches estimates the Euclidean distance between the tensors
(Alon, Matias and Szegedy, STOC 1996). Every distance here is relative to the original's norm.

Rounding to bfloat16 moves a tensor further than brief fine-tuning does, so one tolerance cannot
separate the two. Instead, a 16-bit tensor is compared with the other tensor after that rounding.

Initial files store sketches. A change to the projections therefore requires a new metadata key.
"""

import sys
from collections.abc import Iterator
from dataclasses import dataclass
from hashlib import shake_128
from math import sqrt
from typing import Any

import numpy as np
from xxhash import xxh3_64

from comlad.arrays.blocks import blocks
from comlad.arrays.tensors import FLOAT16_SPACING, Array, to_numpy

# The distances in these comments were measured on all-MiniLM-L6-v2.
_WEIGHT_TOLERANCE = 5e-5  # a different SVD routine gives 1e-5, and one Adam step gives 9e-4
_HALF_WEIGHT_TOLERANCE = 4e-4  # in bfloat16, they give 2e-4 and 2e-3
_BUFFER_TOLERANCE = 2e-3  # the rounding error of a rotary table with 131,072 positions is 4e-4
_TWO_ROUNDINGS_TOLERANCE = 6e-3  # bfloat16 and float16 copies of float32 weights differ by 2e-3
_COARSE_TOLERANCE = 2e-2  # the last bit of every bfloat16 value may differ, which gives up to 8e-3

_HALF_TYPES = ("bfloat16", "float16")
_FLOAT16_MIN = -65504.0
_LARGEST = 1e15  # the squares of a block of larger values would overflow
_SMALLEST_NORM = 1e-12

_PROJECTIONS = 8
_RESOLUTION = 1e-6  # of a stored projection, relative to the norm
_ROW_VALUES = 2**10
_BLOCK_VALUES = 2**18  # limits the temporary memory


@dataclass(frozen=True)
class Sketch:
    """The norm of some values, and their projections in units of `_RESOLUTION` × `norm`."""

    norm: float
    projections: list[int]

    def __post_init__(self) -> None:
        numbers = np.array([self.norm, *self.projections], np.float64)
        is_complete = numbers.shape == (1 + _PROJECTIONS,) and np.isfinite(numbers).all()
        if not is_complete or self.norm < _SMALLEST_NORM:
            raise ValueError("a sketch is invalid")

    @classmethod
    def of(cls, values: Any, rounding: str | None = None) -> Sketch:
        """Sketch a flat PyTorch tensor, after rounding it to the dtype `rounding`, if any."""
        norm, projections = _project(values, rounding)
        norm = max(float(f"{norm:.2g}"), _SMALLEST_NORM)
        return cls(norm, [round(value / norm / _RESOLUTION) for value in projections])

    def distance(self, values: Any, rounding: str | None = None) -> float:
        """Estimate the relative distance to a flat PyTorch tensor, within a factor of about 2."""
        _, projections = _project(values, rounding)
        errors = projections / self.norm - _RESOLUTION * np.array(self.projections, np.float64)
        return float(np.hypot.reduce(errors)) / sqrt(_PROJECTIONS)


@dataclass(frozen=True)
class ValueSummary:
    """A summary of all values of an ordinary PyTorch tensor.

    Attributes:
        dtype: The name of the tensor's dtype.
        digest: A hash of the values of an integer or boolean tensor; otherwise None.
        exact: The sketch of the values.
        rounded: Their sketch after rounding, for each 16-bit dtype that changes them.
        tail: The sketch of the last values of a large tensor, where added tokens are.
    """

    dtype: str
    digest: int | None
    exact: Sketch
    rounded: dict[str, Sketch]
    tail: Sketch | None

    @classmethod
    def of(cls, tensor: Any) -> ValueSummary:
        values = tensor.reshape(-1)
        lossy_types = [name for name in _HALF_TYPES if _is_rounded_by(name, values)]
        return cls(
            dtype=_dtype_name(values),
            digest=None if values.is_floating_point() else _digest(values),
            exact=Sketch.of(values),
            rounded={name: Sketch.of(values, name) for name in lossy_types},
            tail=Sketch.of(values[-_ROW_VALUES:]) if len(values) > _BLOCK_VALUES else None,
        )

    def to_list(self) -> list[Any]:
        """Convert the summary to values that JSON can encode."""
        sketches = {"exact": self.exact, "tail": self.tail, **self.rounded}
        table = {key: [each.norm, each.projections] for key, each in sketches.items() if each}
        return [self.dtype, self.digest, table]

    @classmethod
    def from_list(cls, fields: Any) -> ValueSummary:
        """Read the result of `to_list`. Malformed fields raise a built-in exception."""
        dtype, digest, table = fields
        sketches = {key: Sketch(*numbers) for key, numbers in table.items()}
        return cls(
            dtype=str(dtype),
            digest=digest,
            exact=sketches["exact"],
            rounded={name: sketches[name] for name in _HALF_TYPES if name in sketches},
            tail=sketches.get("tail"),
        )

    def matches(self, tensor: Any, *, is_buffer: bool) -> bool:
        """Return True if a tensor has the summarized values, apart from rounding errors."""
        values = tensor.reshape(-1)
        if self.digest is not None and not values.is_floating_point():
            return self.digest == _digest(values)
        if not self._has_same_tail(values):
            return False
        tolerance = self._tolerance(values, is_buffer=is_buffer)
        return any(distance <= tolerance for distance in self.distances(values))

    def distances(self, values: Any) -> Iterator[float]:
        """Yield the distance to a flat tensor, and then again after rounding the finer tensor."""
        yield self.exact.distance(values)
        if self.dtype in _HALF_TYPES:
            yield self.exact.distance(values, rounding=self.dtype)
        for dtype, sketch in self.rounded.items():
            if not _is_rounded_by(dtype, values):
                yield sketch.distance(values)

    def _has_same_tail(self, values: Any) -> bool:
        if self.tail is None:
            return True
        underflow = FLOAT16_SPACING * sqrt(_ROW_VALUES) / self.tail.norm
        return self.tail.distance(values[-_ROW_VALUES:]) <= _COARSE_TOLERANCE + underflow

    def _tolerance(self, values: Any, *, is_buffer: bool) -> float:
        half_types = {self.dtype, _dtype_name(values)}.intersection(_HALF_TYPES)
        if is_buffer:  # each site computes it
            return _COARSE_TOLERANCE if half_types else _BUFFER_TOLERANCE
        if not half_types:
            return _WEIGHT_TOLERANCE

        # Unless the checkpoint itself is in bfloat16, neither copy follows from the other.
        if len(half_types) == 2 and (
            "bfloat16" in self.rounded or _is_rounded_by("bfloat16", values)
        ):
            return _TWO_ROUNDINGS_TOLERANCE
        return _HALF_WEIGHT_TOLERANCE


def _project(values: Any, rounding: str | None) -> tuple[float, Array]:
    """The norm of a flat tensor, and its projections, of shape (`_PROJECTIONS`,).

    The values are arranged as a matrix X. Each projection is uᵀ X v for two random vectors, which
    needs far fewer random numbers than there are values. numpy computes it, because the script's
    settings for autocast and TF32 would affect PyTorch.
    """
    torch = sys.modules["torch"]
    column_weights = _random_weights("columns", _ROW_VALUES)
    squares = 0.0
    projections = np.zeros(_PROJECTIONS)
    for block in blocks(len(values), _BLOCK_VALUES):
        piece = values[block]
        if rounding is not None:
            piece = piece.float().to(getattr(torch, rounding))
        numbers = _without_infinities(to_numpy(piece.float()))
        if padding := -len(numbers) % _ROW_VALUES:
            numbers = np.pad(numbers, (0, padding))

        rows = numbers.reshape(-1, _ROW_VALUES)
        row_weights = _random_weights(f"rows {block.start}", len(rows))
        projections += (rows @ column_weights * row_weights).sum(axis=0, dtype=np.float64)
        squares += float(numbers @ numbers)
    return sqrt(squares), projections


def _random_weights(seed: str, count: int) -> Array:
    """Numbers of mean 0 and variance 1, of shape (count, `_PROJECTIONS`).

    They come from a hash function, because numpy's distributions may change between its versions.
    """
    data = shake_128(seed.encode()).digest(2 * count * _PROJECTIONS)
    uniform = np.frombuffer(data, "<i2").astype(np.float32) / 2**15
    return sqrt(3) * uniform.reshape(count, _PROJECTIONS)


def _without_infinities(numbers: Array) -> Array:
    """Replace NaN and infinite values with small markers, which do not hide the other values.

    A mask may use its dtype's minimum instead of −∞, so all such minima count as infinite.
    """
    if numbers.min() > _FLOAT16_MIN and numbers.max() < _LARGEST:
        return numbers
    conditions = [numbers <= _FLOAT16_MIN, numbers >= _LARGEST, np.isnan(numbers)]
    markers = np.array([-np.pi, np.pi, np.e], np.float32)
    return np.select(conditions, list(markers), numbers)


def _is_rounded_by(dtype: str, values: Any) -> bool:
    """Return True if converting a flat tensor to a dtype changes any of its values."""
    torch = sys.modules["torch"]
    if _dtype_name(values) == dtype:
        return False
    pieces = (piece.float() for piece in values.split(_BLOCK_VALUES))
    return not all(piece.to(getattr(torch, dtype)).float().equal(piece) for piece in pieces)


def _digest(values: Any) -> int:
    digest = xxh3_64()
    for block in blocks(len(values), _BLOCK_VALUES):
        digest.update(to_numpy(values[block]).astype("<i8").data)
    return digest.intdigest()


def _dtype_name(tensor: Any) -> str:
    return str(tensor.dtype).removeprefix("torch.")
