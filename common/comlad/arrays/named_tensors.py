"""`NamedTensors`: the names, shapes and positions of the tensors in a flat vector.

Aggregators, attacks and compressors read this type to work layer by layer. It always describes the
vector that the component receives. Where that is impossible, reading it raises ConfigError.
"""

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from math import prod
from typing import Any, Self

import numpy as np
from numpy.typing import ArrayLike, NDArray

from comlad.arrays.tensors import Shapes
from comlad.errors import ConfigError


@dataclass(frozen=True, slots=True)
class TensorSpan:
    """The coordinates of one tensor in a flat vector, which holds them in row-major order."""

    name: str
    slice: slice
    _shape: tuple[int, ...]  # of the whole tensor

    @property
    def size(self) -> int:
        """The number of coordinates in the vector."""
        return int(self.slice.stop - self.slice.start)

    @property
    def shape(self) -> tuple[int, ...]:
        """The shape of the tensor; raises ConfigError if the vector has only a part of it."""
        if self.size != prod(self._shape):
            message = (
                f"the tensor {self.name!r} has no shape here, because the devices' shared mask "
                f"keeps only {self.size:,} of its {prod(self._shape):,} values; use its slice, or "
                "a compressor without a shared mask"
            )
            raise ConfigError(message, code="conflict")
        return self._shape


class NamedTensors(Mapping[str, TensorSpan]):
    """A read-only mapping from the name of each tensor to its span, in the vector's order.

    The spans cover the vector without gaps. Tensors without any coordinate are left out.
    """

    def __init__(self, spans: list[TensorSpan]) -> None:
        self._spans = {span.name: span for span in spans if span.size}
        self._size = sum(span.size for span in spans)

    @classmethod
    def of(cls, shapes: Shapes) -> Self:
        """Describe the vector that concatenates tensors of these shapes, in their order."""
        spans = []
        start = 0
        for name, shape in shapes.items():
            stop = start + prod(shape)
            spans.append(TensorSpan(name, slice(start, stop), tuple(shape)))
            start = stop
        return cls(spans)

    @property
    def size(self) -> int:
        """The length of the vector."""
        return self._size

    def split(self, vectors: ArrayLike) -> dict[str, NDArray[Any]]:
        """Split the last axis of an array into one view per tensor, shape (…, tensor size).

        Raises:
            ValueError: The last axis does not have the length `size`.
        """
        array = np.asarray(vectors)
        if array.shape[-1:] != (self.size,):
            raise ValueError(f"expected {self.size} values in the last axis of shape {array.shape}")
        return {name: array[..., span.slice] for name, span in self.items()}

    def restricted_to(self, columns: NDArray[np.integer]) -> NamedTensors:
        """Describe the shorter vector that has only these ascending coordinates."""
        spans = []
        for name, span in self.items():
            start, stop = np.searchsorted(columns, [span.slice.start, span.slice.stop]).tolist()
            spans.append(TensorSpan(name, slice(start, stop), span._shape))
        return NamedTensors(spans)

    def __getitem__(self, name: str) -> TensorSpan:
        return self._spans[name]

    def __iter__(self) -> Iterator[str]:
        return iter(self._spans)

    def __len__(self) -> int:
        return len(self._spans)

    def __deepcopy__(self, memo: object) -> Self:
        return self  # it never changes

    def __repr__(self) -> str:
        sizes = {name: span.size for name, span in self.items()}
        return f"NamedTensors(sizes={sizes})"


# Provides the tensors on demand, so that only the components that read them can fail or pay.
TensorSource = Callable[[], NamedTensors]


def unavailable_tensors(reason: str) -> TensorSource:
    """Return a source that raises ConfigError. `reason` continues "… not available", with a fix."""

    def refuse() -> NamedTensors:
        raise ConfigError(f"the model's tensors are not available {reason}", code="conflict")

    return refuse


NO_MODEL = unavailable_tensors("before a run has loaded its model; read them only during a run")
