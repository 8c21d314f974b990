"""The interface of compressors, and the functions through which other packages call them.

A compressor C maps a vector g of dimension Q to a `Payload`, which holds both the numbers C(g) and
the bytes that encode them. `Compressor` is the required interface; the other protocols are
optional. A *mask* is a set of coordinates that the server chooses for a device to send. The server
transmits only a short *mask key*, from which both sides derive the mask.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, Literal, NamedTuple, Protocol, cast, runtime_checkable

import numpy as np
from numpy.random import Generator
from numpy.typing import NDArray

from comlad.arrays.blocks import blocks
from comlad.errors import ConfigError, MessageError
from comlad.plugins.capabilities import Capabilities, need, promise, shortcut

# Bytes, or a byte view of an array.
Buffer = bytes | memoryview
# The value bytes and the index bytes that a device sent.
Message = tuple[Buffer, bytes]
# Coordinate indices: strictly ascending, from 0 to Q − 1.
Indices = NDArray[np.int64]
# The mask of each message; None for a message whose compressor uses no mask.
Masks = Sequence[Indices | None]
# How often the server draws a mask: never, once per device and round, or once per round.
MaskScope = Literal["none", "device", "round"]
# The structure that compression preserves within a round. "equality" means that equal vectors give
# equal payloads. "linearity" means that C is the same linear map, in float64, for all devices.
Preserved = Literal["nothing", "equality", "linearity"]

MASK_KEY_BYTES = 16
# A derivable mask key consists of this many bytes that are fixed for the run, and then the round.
RUN_KEY_BYTES = 12

# At most this many coordinates are compressed at once, so that temporaries stay small.
_BATCH_COORDINATES = 2**16


class Attachments(NamedTuple):
    """The fields that a reply has besides its compressed vector; see `Payload`."""

    steps: int = 0
    buffers: bytes = b""
    samples: int = 0
    buffer_indices: bytes = b""


NO_ATTACHMENTS = Attachments()
SAMPLES_BYTES = 8  # the size of `Attachments.samples` in a message, unless it is 0


@dataclass(slots=True, eq=False)  # not frozen: that would slow down compressing short vectors
class Payload:
    """A compressed vector C(g). Only the bytes are sent; the server decodes the numbers from them.

    Args:
        values: The k values exactly as the server decodes them; float32 or float64, shape (k,).
        value_bytes: The values in the compressor's format.
        indices: The coordinates of the values, shape (k,); all other coordinates are zero. None
            for a dense vector, where k = Q.
        index_bytes: The indices in the compressor's format; empty if the server knows them.
        steps: The number of local steps that the device took, if a time budget stopped it early;
            otherwise 0.
        buffers: The bytes of the device's model buffers, such as BatchNorm statistics; empty if
            they are unchanged.
        samples: The number of samples that a training script has stated; 0 if it has stated none.
        buffer_indices: The Rice-coded positions of the values in `buffers`; empty if it has all.
    """

    values: NDArray[Any]
    value_bytes: Buffer
    indices: Indices | None = None
    index_bytes: bytes = b""
    steps: int = 0
    buffers: bytes = b""
    samples: int = 0
    buffer_indices: bytes = b""

    @property
    def attachments(self) -> Attachments:
        return Attachments(self.steps, self.buffers, self.samples, self.buffer_indices)

    def check(self, dimension: int) -> None:
        """Raise MessageError unless the values and indices form a vector of this length."""
        if self.indices is not None:
            check_indices(self.indices, len(self.values), dimension)
        else:
            check_value_count(self.values, dimension)

    def write_to(self, row: NDArray[Any]) -> None:
        """Write the dense vector into `row`, shape (Q,)."""
        if self.indices is None:
            row[...] = self.values
        else:
            row.fill(0)
            # Casting during the assignment takes up to four times as long.
            row[self.indices] = self.values.astype(row.dtype, copy=False)


def scaled_floor(numbers: NDArray[np.int64], factor: int, divisor: int) -> NDArray[np.int64]:
    """Return ⌊n · factor / divisor⌋ for ascending n ≥ 0, even if the products exceed 64 bits."""
    if int(numbers[-1]) * factor < 2**63:
        return numbers * factor // divisor
    # Floats give the quotient to within 1, for results below 2^50. The remainder is then small, so
    # it is exact although both of its terms wrap around.
    estimate = (numbers * (factor / divisor)).astype(np.int64)
    remainder = numbers * factor - estimate * divisor
    return estimate + remainder // divisor


def check_value_count(values: NDArray[Any], count: int) -> None:
    """Raise MessageError unless there are exactly `count` values."""
    if len(values) != count:
        message = f"expected {count} values, but got {len(values)}"
        raise MessageError(message, key="values", code="wrong-size")


def check_indices(indices: Indices, count: int, dimension: int) -> None:
    """Raise MessageError unless there are `count` strictly ascending indices below `dimension`."""
    if len(indices) != count:
        message = f"got {len(indices)} indices for {count} values"
        raise MessageError(message, key="indices", code="wrong-size")
    if count == 0:
        return

    is_in_range = indices[0] >= 0 and indices[-1] < dimension
    # Reject repeated indices too, because a sparse aggregator would count them as several devices.
    # On short arrays, searching the bytes of the comparison for a zero is faster than `all()`.
    is_step_up = indices[1:] > indices[:-1]
    is_ascending = 0 not in is_step_up.tobytes()
    if not (is_in_range and is_ascending):
        message = f"indices must be strictly ascending, from 0 to {dimension - 1}"
        raise MessageError(message, key="indices")


def wrong_size(field: str, actual: int, expected: int) -> MessageError:
    """The error for a message whose "values" or "indices" have the wrong number of bytes."""
    message = f"expected {expected} bytes of {field}, but got {actual}"
    return MessageError(message, key=field, code="wrong-size")


def malformed(problem: str) -> MessageError:
    """The error for value bytes that the compressor would never produce."""
    return MessageError(problem, key="values")


def not_finite(name: str, value: float) -> MessageError:
    """The error for a scale or value that is NaN or infinite."""
    return MessageError(f"{name} must be finite, but is {value}", key="values", code="not-finite")


@dataclass(slots=True, eq=False)
class Draws:
    """The source of randomness for compressing one vector.

    The devices of a process share one generator, which is reset when a device first accesses
    `rng`. A device must therefore finish drawing before the next one starts.

    Args:
        generator: Returns the device's random generator. It is slow, so it is called at most once,
            and only if the compressor needs random numbers.
        mask_key: 16 bytes from the server that determine the kept coordinates; empty unless the
            compressor uses a mask.
        round: The number of the round, with which the signs of exact zeros alternate.
        periods: After a cyclic mask, maps ascending positions in the kept values to the number of
            rounds until the same coordinates are kept again. None means every round.
    """

    generator: Callable[[], Generator]
    mask_key: bytes = b""
    round: int = 0
    periods: Callable[[Indices], Indices] | None = None
    _rng: Generator | None = field(default=None, init=False)

    @property
    def rng(self) -> Generator:
        """The device's random generator, which is created on first use."""
        if self._rng is None:
            self._rng = self.generator()
        return self._rng


@dataclass(frozen=True, kw_only=True)
class CompressorCapabilities(Capabilities):
    """The declaration of a `Compressor`.

    The batch methods process the vectors of many devices at once, and check their own results.

    Attributes:
        uses_tensors: The class has the members of `LayerwiseCompressor`, which declares this.
        compresses_batches: `compress_batch(vectors, draws)` replaces `compress`.
        reads_batches: `read_batch(messages, dimension, masks)` replaces `read`.
        reads_index_batches: `read_indices_batch(codes, dimension, masks)` replaces `read_indices`.
        draws_batches: Random sparsification may draw the indices of all devices at once, without
            calling `draw_indices`.
        lazy_input: The compressor only indexes and slices its input, which may be a `LazyVector`.
        computes_in_float32: `compress` first rounds its input to float32, so a chain need not
            convert the kept values to float64.
        separable: The value bytes of a block of coordinates form a valid payload for that block, so
            the server may keep a large reply encoded.
        proves_finite: `is_surely_finite(values, dimension)` returns True only if `read` would
            accept the bytes, and decode them to values that are finite in float32. If the format
            is also `separable`, the server then checks a large reply without decoding it.
        reads_signs: `read_signs(values, dimension)` returns the signs of the values that `read`
            would decode, as int8. It raises MessageError unless they are well-formed and finite in
            float32. If the format is also `separable`, a vote then decodes no floats.
        cyclic_mask: The mask that all devices share visits the coordinates in turn. The server
            takes its key from `mask_key(seed, round)` instead of drawing it, and aggregates only
            the coordinates of the mask.
        derivable_keys: `mask_key` returns the `round_mask_key` of 12 bytes that are fixed for the
            run. The server then sends those bytes once, instead of a key in every round.
        keeps_largest: The sparsifier keeps the largest magnitudes. Warnings and attacks use this.
        keeps_random: The sparsifier keeps k uniformly random coordinates, and multiplies them by
            Q/k if `scaled` is true. Warnings and attacks use this.
        sends_floats: The values are sent as floats of the type `dtype`, and any indices as the
            result of `encode_indices`. A `dtype` of None becomes the type of the gradients.
        sends_signs: Zero has no code, so a tiny value is sent as large as a typical one. Without
            error feedback, local training then reports no change for weights without a gradient.
        scales_chunks: Every `chunk` values have their own scales, and the codes do not depend on
            the norm. `byte_ranges(dimension, block)` locates the bytes of a block of whole chunks.
        checks_intervals: The compressor can tell whether a payload may come from a vector that is
            known only up to rounding. It is a `ChecksValues`, or as a sparsifier a `ChecksIndices`.
        tolerates_rounding: In addition, audits may grant devices a tolerance, because a tiny change
            of the input cannot give an attacker control over typical values. Otherwise, a reply
            must have exactly the bytes that the server computes.
    """

    uses_tensors: bool = need(requires=["with_tensors"])
    compresses_batches: bool = shortcut(bypasses=["compress"], requires=["compress_batch"])
    reads_batches: bool = shortcut(bypasses=["read"], requires=["read_batch"])
    reads_index_batches: bool = shortcut(bypasses=["read_indices"], requires=["read_indices_batch"])
    draws_batches: bool = promise()
    lazy_input: bool = promise()
    computes_in_float32: bool = promise()
    separable: bool = promise()
    proves_finite: bool = promise(requires=["is_surely_finite"])
    reads_signs: bool = promise(requires=["read_signs"])
    cyclic_mask: bool = need(requires=["mask_key", "mask", "kept_count"])
    derivable_keys: bool = shortcut(bypasses=["mask_key"])
    keeps_largest: bool = need()
    keeps_random: bool = need(requires=["scaled"])
    sends_floats: bool = need(requires=["dtype"])
    sends_signs: bool = need()
    scales_chunks: bool = need(requires=["chunk", "byte_ranges"])
    checks_intervals: bool = promise()
    tolerates_rounding: bool = promise()

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.tolerates_rounding and not self.checks_intervals:
            message = "tolerates_rounding=True requires checks_intervals=True; declare both or none"
            raise ConfigError(message, code="missing")
        if self.uses_tensors and self.separable:
            message = "a compressor that uses the tensors needs whole vectors; remove separable"
            raise ConfigError(message, code="conflict")


class Compressor(Protocol):
    """A configured compressor C: a frozen dataclass whose fields are its parameters.

    A compressor defines its own wire format. Payloads do not name the format, because device and
    server use the same compressor. It may declare `capabilities = CompressorCapabilities(…)`. A
    quantizer that rounds many values to zero may define `overlap(dimension)`: the probability that
    a device's value is nonzero if that of a different device is. Otherwise it is measured on two
    test vectors.
    """

    def check(self, dimension: int) -> None:
        """Raise ConfigError if vectors of length Q = `dimension` cannot be compressed."""

    def compress(self, vector: NDArray[Any], draws: Draws) -> Payload:
        """Compute C(vector); `vector`, float64 or float32, has shape (Q,) and is not modified.

        The payload may share memory with `vector`. `read` must recover its numbers from its bytes.
        """

    def read(self, values: Buffer, indices: bytes, dimension: int, mask: Indices | None) -> Payload:
        """Check and decode the bytes of a payload, which may come from an attacker.

        This method need not check for non-finite values, or for indices that are unsorted or out of
        range. The server always rejects those afterwards.

        Args:
            values: The received `Payload.value_bytes`.
            indices: The received `Payload.index_bytes`.
            dimension: Q, the length of the uncompressed vector.
            mask: The coordinates that the server chose (see `SupportsMask`); None without a mask.

        Raises:
            MessageError: The bytes are not in the format of `compress`.
        """

    def max_bytes(self, dimension: int) -> int:
        """Return the maximum number of value and index bytes for a vector of length Q."""


@runtime_checkable
class HasErrorBounds(Protocol):
    """A compressor with known error bounds and size, for vectors of length Q = `dimension`.

    The bounds are the tightest known for arbitrary g. They ignore rounding to float32.
    """

    def delta(self, dimension: int) -> float | None:
        """The variance bound δ in E‖C(g) − g‖² ≤ δ‖g‖²; None if C is biased."""

    def alpha(self, dimension: int) -> float | None:
        """The contraction factor α > 0 in E‖C(g) − g‖² ≤ (1 − α)‖g‖²; None if unknown."""

    def payload_bits(self, dimension: int) -> float:
        """The size of C(g) in bits: the values as sent, plus the entropy of the indices."""


@runtime_checkable
class HasScales(Protocol):
    """A quantizer whose value bytes start with float64 scales, such as a norm."""

    @property
    def scale_count(self) -> int:
        """The number of scales, which the quantizer-range attack inflates."""


@runtime_checkable
class PreservesStructure(Protocol):
    """A compressor that a gradient code with a decoder can use."""

    @property
    def preserves(self) -> Preserved:
        """The structure that compression preserves within a round."""


@runtime_checkable
class SupportsMask(Protocol):
    """A compressor that can keep coordinates chosen by the server, so that no index is sent."""

    @property
    def mask_scope(self) -> MaskScope:
        """Whether each device has its own mask, all share one per round, or there is no mask."""

    @property
    def parts(self) -> int:
        """The number of equal segments of a vector; each keeps the same coordinates."""

    def mask(self, dimension: int, key: bytes) -> Indices:
        """The indices that a mask key selects, ascending."""


class HasMaskKeys(Protocol):
    """A sparsifier that declares `cyclic_mask`."""

    def mask_key(self, seed: int, round: int) -> bytes:
        """The 16-byte key of the shared mask in one round of the run with this seed."""


@runtime_checkable
class Sparsifier(Compressor, Protocol):
    """A compressor that keeps a fixed number of coordinates; it can be stage 1 of a chain."""

    def kept_count(self, dimension: int) -> int:
        """The number of kept coordinates."""

    def read_indices(self, indices: bytes, dimension: int, mask: Indices | None) -> Indices:
        """Check and decode the indices of a payload, as `read` does."""

    def index_bits(self, dimension: int) -> float:
        """The entropy of the kept indices in bits; 0 if the server chose them."""

    def max_index_bytes(self, dimension: int) -> int:
        """Return the maximum number of bytes that the encoded indices take."""


def compress_all(
    compressor: Compressor, vectors: Sequence[NDArray[Any]], draws: Sequence[Draws]
) -> list[Payload]:
    """Compress the vectors of several devices, each of shape (Q,) and with its own draws."""
    if len(vectors) == 0 or not CompressorCapabilities.of(compressor).compresses_batches:
        return list(map(compressor.compress, vectors, draws, strict=True))

    compress_batch = cast("Any", compressor).compress_batch
    payloads: list[Payload] = []
    for batch in blocks(len(vectors), _BATCH_COORDINATES // len(vectors[0])):
        payloads.extend(compress_batch(vectors[batch], draws[batch]))
    return payloads


def read_all(
    compressor: Compressor, messages: Sequence[Message], dimension: int, masks: Masks
) -> list[Payload]:
    """Decode and check the value bytes and index bytes of several devices.

    Raises:
        MessageError: At least one message is malformed. Read them one at a time to find which.
    """
    if messages and CompressorCapabilities.of(compressor).reads_batches:
        return list(cast("Any", compressor).read_batch(messages, dimension, masks))

    payloads = []
    for (values, indices), mask in zip(messages, masks, strict=True):
        payload = compressor.read(values, indices, dimension, mask)
        payload.check(dimension)
        payloads.append(payload)
    return payloads


def preserved_structure(compressor: Compressor) -> Preserved:
    """Return the compressor's optional attribute `preserves`, which gradient decoders check."""
    return compressor.preserves if isinstance(compressor, PreservesStructure) else "nothing"


def mask_scope(compressor: Compressor) -> MaskScope:
    """The scope of the compressor's mask; "none" if it does not use one."""
    # `isinstance(compressor, SupportsMask)` would be too slow to call in every round.
    return getattr(compressor, "mask_scope", "none")


def round_mask_key(run_key: bytes, round: int) -> bytes:
    """A derivable mask key: the 12 bytes of the run, and then the round, little-endian."""
    return run_key + round.to_bytes(MASK_KEY_BYTES - RUN_KEY_BYTES, "little")


def is_identity(compressor: Compressor, dtype: str) -> bool:
    """Return True if the compressor sends every value as a float of this type, or of no type."""
    if not CompressorCapabilities.of(compressor).sends_floats:
        return False
    has_type = cast("Any", compressor).dtype in (None, dtype)
    return has_type and not isinstance(compressor, Sparsifier)


def mask_for(compressor: Compressor, dimension: int, key: bytes) -> Indices | None:
    """The coordinates that a mask key selects; None if the compressor does not use a mask."""
    if mask_scope(compressor) == "none":
        return None
    return cast("SupportsMask", compressor).mask(dimension, key)


def matches_its_bytes(payload: Payload, compressor: Compressor, dimension: int, key: bytes) -> bool:
    """Return True if a payload's bytes decode to exactly its values and indices.

    Args:
        payload: The payload to check.
        compressor: The compressor that decodes the bytes.
        dimension: Q, the length of the uncompressed vector.
        key: The mask key of the device; ignored if the compressor uses no mask.

    Raises:
        MessageError: The bytes are malformed.
    """
    message = (bytes(payload.value_bytes), payload.index_bytes)
    mask = mask_for(compressor, dimension, key)
    decoded = read_all(compressor, [message], dimension=dimension, masks=[mask])[0]
    # `np.asarray` lets this comparison also handle dense payloads, whose indices are None.
    if not np.array_equal(np.asarray(decoded.indices), np.asarray(payload.indices)):
        return False
    return np.array_equal(decoded.values, payload.values, equal_nan=True)


def alpha_from_delta(delta: float | None) -> float | None:
    """Return the contraction factor α = 1 − δ of an unbiased compressor with variance bound δ.

    The result is None if δ is None or at least 1, because the compressor is then not known to be
    contractive.
    """
    if delta is not None and delta < 1:
        return 1 - delta
    return None
