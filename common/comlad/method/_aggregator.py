"""The aggregator stage: collect the devices' vectors in a suitable form, and combine them.

The form depends on the method. A dense matrix always works. Sparse vectors, the columns of a shared
mask, and blocks of long vectors save time and memory where the aggregator supports them.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from types import MappingProxyType
from typing import Any, ClassVar, NamedTuple, Protocol, cast

import numpy as np
from numpy.typing import NDArray

from comlad.aggregation import (
    AGGREGATORS,
    PREAGGREGATORS,
    AdaptiveRobustClipping,
    Aggregation,
    Clipping,
    Context,
    NormOverflowError,
    Rows,
    SparseAggregator,
    squared_distances_to,
)
from comlad.coding import Coding, DecodableCoding, ReceivedVectors
from comlad.compression import (
    Compressor,
    Payload,
    RoundRobin,
    Sparsifier,
    SupportsMask,
    chain_stages,
    mask_scope,
)
from comlad.config import has_shortcut
from comlad.estimators import Estimator, Vector, aggregates_messages
from comlad.method import _sparse
from comlad.process.memory import recycled, reserve, spooled
from comlad.rng import RandomStream, run_generator

_Arrays = Mapping[str, NDArray[np.generic]]

# From this number of coordinates on, a matrix costs more time and memory than it saves.
_LONG = 2**18
# Payloads with more than this fraction of the coordinates are aggregated faster as a matrix.
_MAX_DENSITY = 0.1


class Skipped(NamedTuple):
    """The result of a stage that cannot update the model in this round."""

    reason: str


class AggregatorInput(NamedTuple):
    """Everything an aggregator needs in a round, apart from the vectors."""

    context: Context
    seed: int
    round: int
    tasks: NDArray[np.intp]  # T_i of all N devices, shape (N,)
    state: _Arrays  # the stage's state after the previous round
    measure: bool  # if true, the result includes the distances


class Aggregate(NamedTuple):
    """The result of the aggregator stage."""

    values: Vector | Skipped  # g_t, shape (Q,) or that of `columns`
    columns: NDArray[Any] | None = None  # the ascending coordinates outside which g_t is zero
    is_scratch: bool = False  # no one else holds `values`, so the next stage may overwrite it
    distances: Sequence[float] = ()  # ‖v_i − g_t‖ of each vector; empty if it was not measured
    kept: Vector | None = None  # g_t for the next round; None unless a stage needs it
    state: _Arrays = MappingProxyType({})  # the stage's new state
    suspects: tuple[int, ...] = ()
    decode_failed: bool = False


class Collector(Protocol):
    """Stores the vectors of one round as they arrive."""

    def add(self, devices: Sequence[int], payloads: Sequence[Payload]) -> None:
        """Store the validated payloads of some devices."""

    def take(self, devices: Sequence[int]) -> Any:
        """Hand over the vectors of these devices, in ascending order of id, and forget all."""


@dataclass(frozen=True, eq=False)
class RoundAggregator:
    """Aggregates a dense matrix of shape (n, width); the base class of all aggregator stages."""

    aggregation: Aggregation
    width: int
    dtype: np.dtype[Any]
    model_dtype: np.dtype[Any]
    keeps_aggregate: bool  # the next round needs this round's aggregate
    allows_columns: bool  # the server optimizer can apply an aggregate with `columns`
    may_overflow: bool  # the vectors are derived from the replies, so they may not be finite

    # True if the aggregate is zero outside the round's shared mask.
    uses_shared_mask: ClassVar[bool] = False

    def shortfall(self, n: int, f: int) -> str | None:
        """The reason why n vectors, f of them Byzantine, are too few; None if they may suffice."""
        return self.aggregation.shortfall(n, f)

    def open(self, devices: Sequence[int], mask_key: bytes) -> Collector:
        """Create the collector for a round with these participants and this shared mask key."""
        return _Matrix(devices, self.width, self.dtype)

    def __call__(self, vectors: Any, given: AggregatorInput) -> Aggregate:
        """Combine the vectors that this stage's collector has handed over."""
        result = self._combine(vectors, given)
        if self.keeps_aggregate and not isinstance(result.values, Skipped):
            return result._replace(kept=result.values, is_scratch=False)
        return result

    def _combine(self, vectors: Any, given: AggregatorInput) -> Aggregate:
        context = given.context
        # Accepted replies are finite, so a stand-in with the same number of rows spares a pass.
        rows = vectors if self.may_overflow else np.zeros((len(context.devices or ()), 1))
        if (reason := self.aggregation.shortfall_of(rows, context)) is not None:
            return Aggregate(Skipped(reason))
        try:
            return self._aggregate(vectors, context, given.measure)
        except NormOverflowError as error:  # the run has diverged
            return Aggregate(Skipped(str(error)))

    def _aggregate(self, vectors: Any, context: Context, measure: bool) -> Aggregate:
        values = self.aggregation(vectors, context)
        distances = np.sqrt(squared_distances_to(vectors, values)).tolist() if measure else ()
        return Aggregate(values, distances=distances)

    def _empty(self) -> Vector:
        return recycled(self.width, np.float64 if self.keeps_aggregate else self.model_dtype)


def round_aggregator(
    dense: RoundAggregator,
    coding: Coding,
    estimator: Estimator,
    compressors: Sequence[Compressor],
    rounding: float,
) -> RoundAggregator:
    """Select the cheapest aggregator stage; `dense` works for every method without a decoder.

    `compressors` and `rounding` are the `possible_compressors` and the `rounding` of the method.
    """
    settings = vars(dense)
    aggregation = dense.aggregation
    if isinstance(coding, DecodableCoding):
        settings = vars(replace(dense, may_overflow=True))
        return _Decoder(**settings, coding=coding, rounding=rounding)
    if not aggregates_messages(estimator):
        return dense
    first = chain_stages(compressors[0])[0]
    if isinstance(first, Sparsifier) and len(compressors) == 1:
        builtin = {*AGGREGATORS.builtin.values(), *PREAGGREGATORS.builtin.values()}
        is_builtin = {type(aggregation.rule), *map(type, aggregation.before)} <= builtin
        # Round-robin is defined this way. For other masks it is an optimization.
        ignores_zeros = is_builtin and not aggregation.uses_previous
        if mask_scope(first) == "round" and (isinstance(first, RoundRobin) or ignores_zeros):
            return _MaskAggregator(**settings, compressor=compressors[0])
        if (
            set(map(type, aggregation.before)) <= {Clipping, AdaptiveRobustClipping}
            and first.kept_count(dense.width) <= _MAX_DENSITY * dense.width
            and has_shortcut(type(aggregation.rule), "__call__", "aggregate_sparse")
        ):
            return _SparseAggregator(**settings)
    is_long = dense.width >= _LONG and aggregation.reads_rows
    return _BlockAggregator(**settings) if is_long else dense


@dataclass(frozen=True, eq=False)
class _MaskAggregator(RoundAggregator):
    """Aggregates only the columns of the mask that all devices share."""

    compressor: Compressor
    uses_shared_mask = True

    def open(self, devices: Sequence[int], mask_key: bytes) -> Collector:
        columns = cast("SupportsMask", self.compressor).mask(self.width, mask_key)
        return _MaskedMatrix(devices, columns, self.dtype)

    def _aggregate(self, vectors: Any, context: Context, measure: bool) -> Aggregate:
        matrix, columns = vectors
        if context.previous is not None:
            context = replace(context, previous=context.previous[columns])
        result = super()._aggregate(matrix, context, measure)
        if self.allows_columns:
            return result._replace(columns=columns)
        values = self._empty()
        values.fill(0)
        values[columns] = result.values
        return result._replace(values=values, is_scratch=True)


class _BlockAggregator(RoundAggregator):
    """Aggregates long vectors one block of columns at a time, as they were received."""

    def open(self, devices: Sequence[int], mask_key: bytes) -> Collector:
        return _Payloads(shares_indices=bool(mask_key), dtype=self.dtype)

    def _aggregate(self, vectors: Any, context: Context, measure: bool) -> Aggregate:
        rows = Rows(vectors, self.width, self.dtype)
        values = self.aggregation.by_blocks(rows, context, self._empty())
        distances = np.sqrt(squared_distances_to(rows, values)).tolist() if measure else ()
        return Aggregate(values, None, True, distances)


class _SparseAggregator(RoundAggregator):
    """Aggregates sparse vectors without expanding them."""

    def open(self, devices: Sequence[int], mask_key: bytes) -> Collector:
        return _Payloads(shares_indices=bool(mask_key))

    def _aggregate(self, vectors: Any, context: Context, measure: bool) -> Aggregate:
        rule = cast("SparseAggregator", self.aggregation.rule)
        clipped = vectors
        columns = None
        for clipping in self.aggregation.before:  # it only rescales vectors by their norms
            rows = clipping(np.stack([each.values for each in clipped], dtype=self.dtype), context)
            clipped = [each._replace(values=row) for each, row in zip(vectors, rows, strict=True)]
        parts = _sparse.aggregate_blocks(rule, clipped, context, self.width)
        if self.allows_columns and _sparse.is_mostly_zero(clipped, self.width):
            columns, values = _sparse.nonzero(parts)
        else:
            values = self._empty()
            for start, part in parts:
                values[start : start + len(part)] = part
        distances = _sparse.distances(vectors, values, columns) if measure else ()
        return Aggregate(values, columns, columns is None, distances)


@dataclass(frozen=True, eq=False)
class _Decoder(RoundAggregator):
    """Decodes the exact mean from a gradient code such as DRACO; aggregates if that fails."""

    coding: DecodableCoding
    rounding: float

    def shortfall(self, n: int, f: int) -> str | None:
        return None  # only decoding tells whether the vectors suffice

    def _combine(self, vectors: Any, given: AggregatorInput) -> Aggregate:
        devices = given.context.devices or ()
        received = ReceivedVectors(
            vectors=vectors,
            devices=devices,
            tasks=given.tasks[list(devices)],
            device_count=len(given.tasks),
            rng=run_generator(given.seed, RandomStream.DECODING, given.round),
            state=given.state,
            rounding=self.rounding,
        )
        decoded = self.coding.decode(received)
        if decoded.mean is not None:
            result = Aggregate(decoded.mean)
        elif self.coding.on_failure == "skip":
            reason = "decoding failed: no set of Byzantine devices explains the replies"
            result = Aggregate(Skipped(reason))
        else:
            result = super()._combine(self.coding.unbiased_estimates(received), given)
        failed = decoded.mean is None
        return result._replace(state=decoded.state, suspects=decoded.suspects, decode_failed=failed)


class _Matrix:
    """Collects one row per participant, ordered by id: float addition is not associative."""

    def __init__(self, devices: Sequence[int], width: int, dtype: np.dtype[Any]) -> None:
        self._rows = {device: row for row, device in enumerate(devices)}
        self._matrix: Any
        if width < _LONG:
            self._matrix = np.empty((len(devices), width), dtype)
        else:  # it may be spooled to a file
            memory = reserve(len(devices) * width * dtype.itemsize)
            self._matrix = np.frombuffer(memory, dtype).reshape(len(devices), width)

    def add(self, devices: Sequence[int], payloads: Sequence[Payload]) -> None:
        for device, payload in zip(devices, payloads, strict=True):
            payload.write_to(self._matrix[self._rows[device]])

    def take(self, devices: Sequence[int]) -> Any:
        matrix = self._matrix
        self._matrix = None
        if len(devices) < len(matrix):  # compact in place: a copy would double the memory
            for row, device in enumerate(devices):
                matrix[row] = matrix[self._rows[device]]
        return matrix[: len(devices)]


class _MaskedMatrix(_Matrix):
    """Collects only the values in the columns of a shared mask."""

    def __init__(self, devices: Sequence[int], columns: NDArray[Any], dtype: np.dtype[Any]) -> None:
        super().__init__(devices, len(columns), dtype)
        self._columns = columns

    def add(self, devices: Sequence[int], payloads: Sequence[Payload]) -> None:
        for device, payload in zip(devices, payloads, strict=True):
            self._matrix[self._rows[device]] = payload.values

    def take(self, devices: Sequence[int]) -> Any:
        return super().take(devices), self._columns


class _Payloads:
    """Collects indices and values as received; values wider than `dtype` are narrowed to it."""

    def __init__(self, *, shares_indices: bool, dtype: np.dtype[Any] | None = None) -> None:
        self._shares_indices = shares_indices
        self._dtype = dtype
        self._vectors: dict[int, _sparse.SparseVector] = {}

    def add(self, devices: Sequence[int], payloads: Sequence[Payload]) -> None:
        for device, payload in zip(devices, payloads, strict=True):
            indices: Any = payload.indices
            values = payload.values
            if indices is not None and not self._shares_indices:
                indices = indices.astype(np.int32)
            if self._dtype is not None and values.itemsize > self._dtype.itemsize:
                values = values.astype(self._dtype)
            self._vectors[device] = _sparse.SparseVector(indices, spooled(values))

    def take(self, devices: Sequence[int]) -> Any:
        vectors = self._vectors
        self._vectors = {}
        return [vectors[device] for device in devices]
