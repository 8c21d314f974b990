"""The aggregator stage: collect the devices' vectors in a suitable form, and combine them.

A dense matrix with one row per device always works. Where the aggregator supports them, three other
forms save time and memory: sparse vectors, only the columns of a mask that all devices share, and
blocks of columns of very long vectors. The replies for a large model even stay compressed, and each
block is decoded when the aggregator reads it. A vote decodes only the signs.

N is the number of devices, n is the number of vectors in a round, and Q is the model's dimension.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from types import MappingProxyType
from typing import Any, ClassVar, NamedTuple, Protocol, cast

import numpy as np
from numpy.typing import NDArray

from comlad.algorithms.aggregation import (
    Aggregation,
    Context,
    NormOverflowError,
    Rows,
    SparseAggregator,
    states_to_arrays,
)
from comlad.algorithms.coding import Coding, DecodableCoding, ReceivedVectors
from comlad.algorithms.compression import (
    Compressor,
    CompressorCapabilities,
    Payload,
    Sparsifier,
    SupportsMask,
    chain_stages,
)
from comlad.algorithms.estimators import Estimator, Vector, aggregates_messages
from comlad.arrays.memory import is_large, recycled
from comlad.rng import RandomStream, server_generator
from comlad.rounds.stages import rows_share_mask
from comlad_server.stages import _sparse
from comlad_server.stages._collectors import MaskedMatrix, MaskedPayloads, Matrix, Payloads
from comlad_server.stages._measures import Measures, measure_matrix, measure_sparse
from comlad_server.stages._validation_loss import CandidateLoss

_Arrays = Mapping[str, NDArray[np.generic]]

# Vectors with at least this many coordinates are aggregated in blocks if possible, not as a matrix.
_MIN_LONG_WIDTH = 2**18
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
    tasks: NDArray[np.intp]  # each device's task, which selects its data subsets; shape (N,)
    state: _Arrays  # the stage's state after the previous round
    needs_distances: bool  # if true, the stage computes `Aggregate.measures`


class Aggregate(NamedTuple):
    """The result of the aggregator stage.

    Attributes:
        values: The aggregate g_t, or the reason why the round is skipped. The shape of g_t is (Q,),
            or that of `columns` if they are given.
        columns: The ascending coordinates that `values` belong to. All others are zero.
        is_scratch: True if the next stage may overwrite `values`.
        measures: The measurements of each vector, as far as they were requested.
        for_next_round: The same array as `values` if a stage needs it in the next round; otherwise
            None.
        state: The stage's new state.
        suspects: The devices that the decoder of a gradient code identified as Byzantine.
        decode_failed: True if that decoder could not recover the exact mean.
    """

    values: Vector | Skipped
    columns: NDArray[Any] | None = None
    is_scratch: bool = False
    measures: Measures = Measures()
    for_next_round: Vector | None = None
    state: _Arrays = MappingProxyType({})
    suspects: tuple[int, ...] = ()
    decode_failed: bool = False


class Collector(Protocol):
    """Stores the vectors of one round as they arrive."""

    def add(self, devices: Sequence[int], payloads: Sequence[Payload]) -> None:
        """Store the validated payloads of some devices."""

    def take(self, devices: Sequence[int]) -> Any:
        """Return the vectors of these devices, given in ascending order, and empty the store."""


@dataclass(frozen=True, eq=False)
class RoundAggregator:
    """Aggregates a dense matrix of shape (n, width); the base class of all aggregator stages."""

    aggregation: Aggregation
    width: int
    dtype: np.dtype[Any]
    model_dtype: np.dtype[Any]
    keeps_aggregate: bool  # the next round needs this round's aggregate
    allows_columns: bool  # the server optimizer can apply an aggregate with `columns`
    may_overflow: bool  # the server computes the vectors from the replies, which can overflow

    # True if only the columns of the round's shared mask are aggregated.
    uses_shared_mask: ClassVar[bool] = False
    # True if the collector takes payloads from `read_signs`.
    reads_signs: ClassVar[bool] = False

    @property
    def is_zero_outside_mask(self) -> bool:
        """True if all devices share a mask, and the aggregate is zero in the other coordinates."""
        return self.uses_shared_mask

    @property
    def accepts_encoded_values(self) -> bool:
        """True if the collector takes payloads from `read_encoded`, which stay compressed."""
        return False

    def shortfall(self, n: int, f: int) -> str | None:
        """Return why n vectors are too few if f are Byzantine, or None if they may suffice."""
        return self.aggregation.shortfall(n, f)

    def new_collector(self, devices: Sequence[int], mask_key: bytes) -> Collector:
        """Create the collector for a round with these participants and this shared mask key."""
        return Matrix(devices, self.width, self.dtype)

    def __call__(self, vectors: Any, inputs: AggregatorInput) -> Aggregate:
        """Combine the vectors returned by `take` of this stage's collector."""
        result = self._combine(vectors, inputs)
        if self.keeps_aggregate and not isinstance(result.values, Skipped):
            return result._replace(for_next_round=result.values, is_scratch=False)
        return result

    def _combine(self, vectors: Any, inputs: AggregatorInput) -> Aggregate:
        context = inputs.context
        if self.may_overflow:
            rows_to_check = vectors
        else:
            # Accepted replies are known to be finite. The check below only counts finite rows, so
            # pass a small placeholder with the same number of rows, and avoid scanning the vectors.
            device_count = len(context.devices or ())
            rows_to_check = np.zeros((device_count, 1))
        reason = self.aggregation.matrix_shortfall(rows_to_check, context)
        if reason is not None:
            return Aggregate(Skipped(reason), state=inputs.state)

        try:
            result = self._aggregate(vectors, context, inputs.needs_distances)
        except NormOverflowError as error:  # the run has diverged
            return Aggregate(Skipped(str(error)), state=inputs.state)
        loss = context.validation_loss
        if isinstance(loss, CandidateLoss) and loss.has_failed:
            reason = "no candidate model has a finite validation loss"
            return Aggregate(Skipped(reason), state=inputs.state)
        return result

    def _aggregate(self, vectors: Any, context: Context, needs_distances: bool) -> Aggregate:
        values, states = self.aggregation.with_states(vectors, context)
        result = Aggregate(values, state=states_to_arrays(states))
        if not needs_distances:
            return result
        return result._replace(measures=measure_matrix(self.aggregation, vectors, values, context))

    def _aggregate_rows(self, rows: Rows, context: Context, needs_distances: bool) -> Aggregate:
        out = recycled(rows.shape[1], self._aggregate_dtype)
        # The columns of a mask form an array if the model is small. Both forms must agree.
        rounds_like_array = self.uses_shared_mask and not self.reads_signs
        values = self.aggregation.aggregate_lazy_rows(
            rows, context, out, rounds_like_array=rounds_like_array
        )
        result = Aggregate(values, is_scratch=True)
        if not needs_distances:
            return result
        return result._replace(measures=measure_matrix(self.aggregation, rows, values, context))

    def _empty_aggregate(self) -> Vector:
        """Return an uninitialized array of shape (width,) that receives the aggregate."""
        return recycled(self.width, self._aggregate_dtype)

    @property
    def _aggregate_dtype(self) -> np.dtype[Any]:
        return np.dtype(np.float64) if self.keeps_aggregate else self.model_dtype


def round_aggregator(
    dense: RoundAggregator,
    coding: Coding,
    estimator: Estimator,
    compressors: Sequence[Compressor],
    rounding: float,
) -> RoundAggregator:
    """Select the cheapest aggregator stage that a method supports.

    Args:
        dense: The default stage, whose settings the selected stage inherits.
        coding: The gradient code. If it can be decoded, a decoder replaces the aggregator.
        estimator: The gradient estimator. If it transforms the messages, the vectors are dense.
        compressors: Every compressor that a device may use, starting with the configured one.
        rounding: The relative rounding error of a received vector, which a decoder tolerates.
    """
    is_masked = rows_share_mask(estimator, compressors)
    if isinstance(coding, DecodableCoding):
        decoder_settings = {**vars(dense), "may_overflow": True}
        has_model_width = coding.width(1) == 1  # a complex code has two values per coordinate
        shares_mask = is_masked and has_model_width
        return _DecodingAggregator(
            **decoder_settings, coding=coding, rounding=rounding, shares_mask=shares_mask
        )
    if not aggregates_messages(estimator):
        return dense

    settings = vars(dense)
    aggregation = dense.aggregation
    first_stage = chain_stages(compressors[0])[0]
    is_always_compressed = len(compressors) == 1
    if isinstance(first_stage, Sparsifier) and is_always_compressed:
        if is_masked and _can_aggregate_mask(aggregation, first_stage):
            stage = _mask_stage(dense, compressors[0])
            return stage(**settings, compressor=compressors[0])
        if _can_aggregate_sparse(aggregation, first_stage, dense.width):
            return _SparseAggregator(**settings)
    if dense.width >= _MIN_LONG_WIDTH and aggregation.accepts_lazy_rows:
        return _BlockAggregator(**settings)
    return dense


def _can_aggregate_mask(aggregation: Aggregation, sparsifier: Compressor) -> bool:
    """Return True if only the columns of a mask that all devices share need to be aggregated."""
    if CompressorCapabilities.of(sparsifier).cyclic_mask:  # by its definition
        return True
    return aggregation.ignores_zero_columns


def _mask_stage(dense: RoundAggregator, compressor: Compressor) -> type["_MaskAggregator"]:
    """The cheapest of the stages that aggregate only the columns of a shared mask."""
    if not dense.aggregation.accepts_lazy_rows:
        return _MaskAggregator
    if dense.width >= _MIN_LONG_WIDTH and _can_count_signs(dense.aggregation, compressor):
        return _SignAggregator
    return _BlockMaskAggregator if is_large(dense.width, dense.dtype) else _MaskAggregator


def _can_count_signs(aggregation: Aggregation, compressor: Compressor) -> bool:
    """Return True if a vote can read blocks of signs straight from the replies' bytes."""
    quantizer = CompressorCapabilities.of(chain_stages(compressor)[-1])
    has_sign_blocks = quantizer.separable and quantizer.reads_signs
    return has_sign_blocks and aggregation.is_plain_vote


def _can_aggregate_sparse(aggregation: Aggregation, sparsifier: Sparsifier, width: int) -> bool:
    """Return True if aggregating the vectors in sparse form is both supported and faster."""
    is_sparse = sparsifier.kept_count(width) <= _MAX_DENSITY * width
    return is_sparse and aggregation.accepts_sparse_vectors


@dataclass(frozen=True, eq=False)
class _MaskAggregator(RoundAggregator):
    """Aggregates only the columns of the mask that all devices share."""

    compressor: Compressor
    uses_shared_mask = True

    def new_collector(self, devices: Sequence[int], mask_key: bytes) -> Collector:
        columns = cast("SupportsMask", self.compressor).mask(self.width, mask_key)
        return MaskedMatrix(devices, columns, self.dtype)

    def _aggregate(self, vectors: Any, context: Context, needs_distances: bool) -> Aggregate:
        matrix, columns = vectors
        load_all = context.load_tensors
        context = replace(context, load_tensors=lambda: load_all().restricted_to(columns))
        if context.previous is not None:
            context = replace(context, previous=context.previous[columns])
        if isinstance(context.validation_loss, CandidateLoss):
            masked_loss = context.validation_loss.restricted_to(columns)
            context = replace(context, validation_loss=masked_loss)
        result = self._aggregate_columns(matrix, len(columns), context, needs_distances)
        if self.allows_columns:
            return result._replace(columns=columns)

        values = self._empty_aggregate()
        values.fill(0)
        values[columns] = result.values
        return result._replace(values=values, is_scratch=True)

    def _aggregate_columns(
        self, vectors: Any, count: int, context: Context, needs_distances: bool
    ) -> Aggregate:
        return super()._aggregate(vectors, context, needs_distances)


class _BlockMaskAggregator(_MaskAggregator):
    """Aggregates the columns of a shared mask one block at a time, as they were received."""

    @property
    def accepts_encoded_values(self) -> bool:
        return True

    def new_collector(self, devices: Sequence[int], mask_key: bytes) -> Collector:
        columns = cast("SupportsMask", self.compressor).mask(self.width, mask_key)
        return MaskedPayloads(columns, self.dtype)

    def _aggregate_columns(
        self, vectors: Any, count: int, context: Context, needs_distances: bool
    ) -> Aggregate:
        rows = Rows(vectors, count, self.dtype)
        return self._aggregate_rows(rows, context, needs_distances)


class _SignAggregator(_BlockMaskAggregator):
    """Passes blocks of signs to a vote, so that no reply is ever decoded to floats."""

    reads_signs = True

    @property
    def accepts_encoded_values(self) -> bool:
        return is_large(self.width, np.float32)  # as in `read_signs`

    def _aggregate_columns(
        self, vectors: Any, count: int, context: Context, needs_distances: bool
    ) -> Aggregate:
        rows = Rows(vectors, count, np.dtype(np.int8))
        return self._aggregate_rows(rows, context, needs_distances)


class _BlockAggregator(RoundAggregator):
    """Aggregates long vectors one block of columns at a time, as they were received."""

    @property
    def accepts_encoded_values(self) -> bool:
        return is_large(self.width, self.dtype)  # otherwise, decoding only once is faster

    def new_collector(self, devices: Sequence[int], mask_key: bytes) -> Collector:
        return Payloads(shares_indices=bool(mask_key), dtype=self.dtype)

    def _aggregate(self, vectors: Any, context: Context, needs_distances: bool) -> Aggregate:
        return self._aggregate_rows(Rows(vectors, self.width, self.dtype), context, needs_distances)


class _SparseAggregator(RoundAggregator):
    """Aggregates sparse vectors without expanding them."""

    def new_collector(self, devices: Sequence[int], mask_key: bytes) -> Collector:
        return Payloads(shares_indices=bool(mask_key))

    def _aggregate(self, vectors: Any, context: Context, needs_distances: bool) -> Aggregate:
        rule = cast("SparseAggregator", self.aggregation.rule)
        context = context.in_blocks()
        clipped = vectors
        for clipping in self.aggregation.before:
            # Clipping rescales each vector by its norm, so it does not need the indices.
            rows = np.stack([vector.values for vector in clipped], dtype=self.dtype)
            rows = clipping(rows, context)
            clipped = [
                vector._replace(values=row) for vector, row in zip(vectors, rows, strict=True)
            ]

        parts = _sparse.aggregate_blocks(rule, clipped, context, self.width)
        columns = None
        if self.allows_columns and _sparse.is_mostly_zero(clipped, self.width):
            columns, values = _sparse.join_nonzero(parts)
        else:
            values = self._empty_aggregate()
            for start, part in parts:
                values[start : start + len(part)] = part

        result = Aggregate(values, columns=columns, is_scratch=columns is None)
        if not needs_distances:
            return result
        measures = measure_sparse(
            self.aggregation, vectors, values, context, columns=columns, width=self.width
        )
        return result._replace(measures=measures)


@dataclass(frozen=True, eq=False)
class _DecodingAggregator(RoundAggregator):
    """Decodes the exact mean from a gradient code such as DRACO.

    If decoding fails, `coding.on_failure` selects between skipping the round and robust
    aggregation.
    """

    coding: DecodableCoding
    rounding: float
    shares_mask: bool  # all vectors are zero outside one mask of the model's coordinates

    @property
    def is_zero_outside_mask(self) -> bool:
        return self.shares_mask

    def shortfall(self, n: int, f: int) -> str | None:
        return None  # only decoding tells whether the vectors suffice

    def _combine(self, vectors: Any, inputs: AggregatorInput) -> Aggregate:
        devices = inputs.context.devices or ()
        received = ReceivedVectors(
            vectors=vectors,
            devices=devices,
            tasks=inputs.tasks[list(devices)],
            device_count=len(inputs.tasks),
            rng=server_generator(inputs.seed, RandomStream.DECODING, inputs.round),
            state=inputs.state,
            rounding=self.rounding,
        )
        decoded = self.coding.decode(received)

        if decoded.mean is not None:
            result = Aggregate(decoded.mean)
        elif self.coding.on_failure == "skip":
            reason = "decoding failed: no set of Byzantine devices explains the replies"
            result = Aggregate(Skipped(reason))
        else:
            estimates = self.coding.unbiased_estimates(received)
            result = super()._combine(estimates, inputs)
        return result._replace(
            state=decoded.state, suspects=decoded.suspects, decode_failed=decoded.mean is None
        )
