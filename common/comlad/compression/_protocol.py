"""Interface of compressors, and optional interfaces: error bounds, masks, sparsifiers."""

from collections.abc import Callable, Sequence
from typing import Any, Literal, Protocol, cast, runtime_checkable

import numpy as np
from numpy.random import Generator
from numpy.typing import NDArray

from comlad.compression._payload import Buffer, Indices, Payload

# Which coordinates the server chooses: none, those of each device, or the same for all devices.
MaskScope = Literal["none", "device", "round"]
# What the payloads of one round preserve of the devices' vectors: "equality" if equal vectors
# give equal payloads, "linearity" if C is one linear map, in float64, for all devices.
Preserved = Literal["nothing", "equality", "linearity"]


class Draws:
    """Random generator and mask key for one compression.

    Args:
        generator: Creates the device's random generator. Called at most once, and only if
            the compressor draws: it takes longer than compressing a short vector.
        mask_key: 16 bytes from the server that determine the kept coordinates; empty
            unless the compressor uses a mask.
    """

    __slots__ = ("_generator", "_rng", "mask_key")

    def __init__(self, generator: Callable[[], Generator], mask_key: bytes = b"") -> None:
        self._generator, self.mask_key = generator, mask_key
        self._rng: Generator | None = None

    @property
    def rng(self) -> Generator:
        if self._rng is None:
            self._rng = self._generator()
        return self._rng


class Compressor(Protocol):
    """A configured compressor C: a frozen dataclass whose fields are its parameters.

    It defines the bytes of its payloads. They do not describe their format, since device and server
    have the same compressor. A quantizer whose values begin with float64 scales, such as a norm,
    may have their number as `scale_count`, for the attack quantizer-range.
    """

    def check(self, dimension: int) -> None:
        """Raise ConfigError if vectors of length Q = `dimension` cannot be compressed."""

    def compress(self, vector: NDArray[Any], draws: Draws) -> Payload:
        """Compute C(vector); `vector`, float64 or float32, has shape (Q,) and is not modified.

        The payload may share memory with `vector`. `read` must find its numbers in its bytes.
        """

    def read(self, values: Buffer, indices: bytes, dimension: int, mask: Indices | None) -> Payload:
        """Check and decode the bytes of a payload, which may come from an attacker.

        Whatever the compressor, the server then rejects values that are not finite, and indices
        that are not ascending or out of range.

        Args:
            values: `Payload.value_bytes` as received.
            indices: `Payload.index_bytes` as received.
            dimension: Q.
            mask: The coordinates that the server chose (`SupportsMask`); None if it chose none.

        Raises:
            MessageError: The bytes are not in the format of `compress`.
        """

    def max_bytes(self, dimension: int) -> int:
        """The largest number of bytes of values and indices, for a vector of length Q."""


@runtime_checkable
class HasErrorBounds(Protocol):
    """A compressor with known error bounds and size, for vectors of length Q = `dimension`.

    The bounds are the tightest known that hold for every g, without the rounding to float32.
    """

    def delta(self, dimension: int) -> float | None:
        """δ of E‖C(g) − g‖² ≤ δ‖g‖² if C is unbiased, E C(g) = g; else None."""

    def alpha(self, dimension: int) -> float | None:
        """α > 0 of E‖C(g) − g‖² ≤ (1 − α)‖g‖²; None if none is known."""

    def payload_bits(self, dimension: int) -> float:
        """Size of C(g) in bits: values as they are sent, indices at their entropy."""


@runtime_checkable
class SupportsMask(Protocol):
    """A compressor that can keep coordinates chosen by the server, so that no index is sent."""

    @property
    def mask_scope(self) -> MaskScope:
        """Whether the server chooses coordinates, and for which devices at a time."""

    @property
    def parts(self) -> int:
        """Number of equal parts of a vector; the same coordinates of each part are kept."""

    def mask(self, dimension: int, key: bytes) -> Indices:
        """Indices of the coordinates that a mask key selects, ascending."""


@runtime_checkable
class Sparsifier(Compressor, Protocol):
    """A compressor that keeps a fixed number of coordinates; it can be stage 1 of a chain."""

    def kept_count(self, dimension: int) -> int:
        """Number of kept coordinates."""

    def read_indices(self, indices: bytes, dimension: int, mask: Indices | None) -> Indices:
        """Check and decode the indices of a payload, as `read` does."""

    def index_bits(self, dimension: int) -> float:
        """Entropy of the kept indices in bits; 0 if the server chose them."""

    def max_index_bytes(self, dimension: int) -> int:
        """Largest size of the encoded indices."""


class DataIndependentSparsifier(Protocol):
    """A sparsifier that chooses coordinates without their values, so that others are not needed.

    `compress(vector, draws)` equals, with `indices = draw_indices(len(vector), draws)`,
    `compress_kept(len(vector), indices, vector[indices], draws)`.
    """

    def draw_indices(self, dimension: int, draws: Draws) -> Indices:
        """The indices of the kept coordinates, ascending."""

    def compress_kept(
        self, dimension: int, indices: Indices, values: NDArray[Any], draws: Draws
    ) -> Payload:
        """The payload of a vector that has these values at the drawn indices."""


@runtime_checkable
class PreservesStructure(Protocol):
    """A compressor whose payloads can be decoded by a gradient code such as DRACO's."""

    @property
    def preserves(self) -> Preserved:
        """What C preserves in a round, see `Preserved`."""


def compress_all(
    compressor: Compressor, vectors: Sequence[NDArray[Any]], draws: Sequence[Draws]
) -> list[Payload]:
    """Compress the vectors of several devices, each of shape (Q,) and with its own draws."""
    return list(map(compressor.compress, vectors, draws))


def read_all(
    compressor: Compressor,
    messages: Sequence[tuple[Buffer, bytes]],
    dimension: int,
    masks: Sequence[Indices | None],
) -> list[Payload]:
    """Decode and check the value bytes and index bytes of several devices.

    Raises:
        MessageError: At least one message is malformed. Read them one at a time to find which.
    """
    payloads = [
        compressor.read(values, indices, dimension, mask)
        for (values, indices), mask in zip(messages, masks, strict=True)
    ]
    for payload in payloads:
        payload.check(dimension)
    return payloads


def preserved_structure(compressor: Compressor) -> Preserved:
    """What a compressor preserves in a round; "nothing" unless it declares more."""
    return compressor.preserves if isinstance(compressor, PreservesStructure) else "nothing"


def mask_scope(compressor: Compressor) -> MaskScope:
    """Whether the server chooses coordinates, and for which devices at a time."""
    # Called in every round, for which isinstance with a protocol is too slow.
    scope: MaskScope = getattr(compressor, "mask_scope", "none")
    return scope


def mask_for(compressor: Compressor, dimension: int, key: bytes) -> Indices | None:
    """The coordinates that the server chose by a mask key; None if the compressor uses no mask."""
    if mask_scope(compressor) == "none":
        return None
    return cast("SupportsMask", compressor).mask(dimension, key)


def matches_its_bytes(payload: Payload, compressor: Compressor, dimension: int, key: bytes) -> bool:
    """Check that the server reads a payload's numbers from its bytes, with this mask key.

    Raises:
        MessageError: It cannot read them.
    """
    mask = mask_for(compressor, dimension, key)
    read = compressor.read(bytes(payload.value_bytes), payload.index_bytes, dimension, mask)
    read.check(dimension)
    has_indices = np.array_equal(np.asarray(read.indices), np.asarray(payload.indices))
    return has_indices and np.array_equal(read.values, payload.values, equal_nan=True)


def alpha_from_delta(delta: float | None) -> float | None:
    """α = 1 − δ of an unbiased compressor, if that is above 0."""
    return 1 - delta if delta is not None and delta < 1 else None
