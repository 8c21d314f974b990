"""An aggregator together with its pre-aggregators."""

import math
from collections.abc import Mapping
from dataclasses import dataclass, replace
from numbers import Integral
from typing import Any, cast

import numpy as np
from numpy.typing import NDArray

from comlad.aggregation._blocks import Floats, Matrix, Rows, Vectors, by_columns
from comlad.aggregation._columns import MAX_DISTINCT, SortedColumns
from comlad.aggregation._coordinate_wise import Phocas, TrimmedMean
from comlad.aggregation._copies import of_rows
from comlad.aggregation._distances import is_tall
from comlad.aggregation._krum import Bulyan, MultiKrum
from comlad.aggregation._preaggregators import Bucketing, Mixing
from comlad.aggregation._protocol import (
    Aggregator,
    CertifiedAggregator,
    ColumnReducer,
    Context,
    PreAggregator,
    UsesTrustedDevice,
    require_enough,
)
from comlad.aggregation._reference import MERGED_VECTORS
from comlad.aggregation._subsets import MDA, SMEA
from comlad.config import error_context, has_shortcut, invalid, replaces_only, require
from comlad.errors import ConfigError


@dataclass(frozen=True, slots=True)
class Aggregation:
    """An aggregator (`rule`) and the pre-aggregators that run `before` it, in order."""

    rule: Aggregator
    before: tuple[PreAggregator, ...] = ()

    def __post_init__(self) -> None:
        for cls in map(type, (*self.before, self.rule)):
            # An inherited `shortfall` would silently take the place of the class's own `check`.
            if not hasattr(cls, "shortfall") or replaces_only(cls, "check", "shortfall"):
                raise ConfigError(
                    f"{cls.__name__} must define shortfall(n, f), which returns the reason why n "
                    "vectors are too few, or None; it replaces check(n, f)",
                    code="renamed" if hasattr(cls, "check") else "missing",
                )

    @classmethod
    def of(
        cls, aggregator: "str | Mapping[str, object] | Aggregator | Aggregation"
    ) -> "Aggregation":
        """Build an aggregation from a kind, an [aggregator] table or an aggregator object."""
        if isinstance(aggregator, Aggregation):
            return aggregator
        if isinstance(aggregator, str):
            aggregator = {"kind": aggregator}
        return cls.from_table(aggregator) if isinstance(aggregator, Mapping) else cls(aggregator)

    @classmethod
    def from_table(cls, table: Mapping[str, object]) -> "Aggregation":
        """Read the [aggregator] table of an experiment."""
        # Imported here because the package, which holds the registries, imports this module.
        from comlad.aggregation import AGGREGATORS, PREAGGREGATORS

        settings = {"kind": "mean", **table}
        before = settings.pop("before", [])
        if not (isinstance(before, list) and all(isinstance(each, Mapping) for each in before)):
            example = 'for example, before = [{ kind = "nnm" }]'
            raise invalid("before", before, "must be a list of tables", example, code="wrong-type")
        with error_context("before"):
            preaggregators = tuple(PREAGGREGATORS.read(each) for each in before)
        return cls(AGGREGATORS.read(settings, ["before"]), preaggregators)

    def to_table(self) -> dict[str, Any]:
        """The table that `from_table` reads, including default values."""
        from comlad.aggregation import AGGREGATORS, PREAGGREGATORS

        before = [PREAGGREGATORS.write(each) for each in self.before]
        return {**AGGREGATORS.write(self.rule), "before": before}

    def shortfall(self, n: int, f: int) -> str | None:
        """The reason why n vectors, f of them Byzantine, are too few; None if they are enough."""
        for component in self.before:
            if (reason := component.shortfall(n, f)) is not None:
                return reason
            n, f = component.output_counts(n, f)
        return self.rule.shortfall(n, f)

    def sample_shortfall(self, total: int, byzantine: int) -> str | None:
        """The `shortfall` of weighted vectors with total weight W and Byzantine weight F."""
        if 2 * byzantine >= total and self.uses_f:
            return (
                f"{byzantine:,} of the {total:,} samples behind these vectors may be Byzantine, "
                "but the aggregator requires an honest majority"
            )
        return self.shortfall(total, byzantine)

    def shortfall_of(self, vectors: Vectors, context: Context) -> str | None:
        """The `shortfall` of the finite rows of a matrix, including a missing trusted device."""
        vectors, context = _drop_non_finite(vectors, context)
        trusted = getattr(self.rule, "trusted", None)
        if trusted is not None and context.devices is not None and trusted not in context.devices:
            return f"there is no vector from the trusted device {trusted}"
        if context.weights is not None:
            return self.sample_shortfall(context.count(vectors), context.f)
        return self.shortfall(len(vectors), context.f)

    def largest_f(self, n: int, most: int, least: int) -> int:
        """The largest f in [least, most] that n vectors support; `least` if there is none."""
        return next((f for f in range(most, least, -1) if self.shortfall(n, f) is None), least)

    def check(self, n: int, f: int) -> None:
        """Raise ConfigError if there is a `shortfall`."""
        require_enough(self.shortfall(n, f))

    def check_run(self, devices: int, f: int) -> None:
        """Raise ConfigError unless the aggregation works for a run with f Byzantine devices.

        This includes the rounds in which the replies of Byzantine devices are rejected.
        """
        for rejected in range(f + 1):
            if (reason := self.shortfall(devices - rejected, f - rejected)) is not None:
                case = f"if {rejected} of the {devices} replies are rejected, " if rejected else ""
                require_enough(f"{case}{reason}; add devices or lower devices.tolerate")
        if isinstance(self.rule, UsesTrustedDevice):
            trusted = self.rule.trusted
            require(trusted < devices, "trusted", trusted, f"must be a device ID below {devices}")
            if self._output_counts(devices, f)[0] != devices:
                raise ConfigError(MERGED_VECTORS, key="trusted", code="conflict")

    def check_weighted(self) -> None:
        """Raise ConfigError unless every component supports weighted vectors."""
        for component in (*self.before, self.rule):
            if (reason := _weights_objection(component)) is not None:
                message = f"{component!r} does not support sample weights: {reason}"
                raise ConfigError(message, code="conflict")

    @property
    def uses_f(self) -> bool:
        """True if any component has an upper limit on f, unlike the mean or clipping."""
        return self.shortfall(1, 1) is not None

    def warning(self, n: int, f: int, unit: str = "vectors") -> str | None:
        """A warning if the aggregator is configured to remove fewer than f outliers."""
        n, f = self._output_counts(n, f)
        removed_count = getattr(self.rule, "removed_count", None)
        if removed_count is None or (removed := removed_count(n, f)) >= f:
            return None
        return (
            f"{self.rule} withstands only {removed} of {n} {unit}, but f = {f} may be Byzantine, "
            "so attackers can move the aggregate arbitrarily far; the default setting withstands f"
        )

    @property
    def uses_previous(self) -> bool:
        """True if any component uses the previous aggregate."""
        return any(getattr(each, "uses_previous", False) for each in (self.rule, *self.before))

    def kappa(self, n: int, f: int) -> float:
        """The robustness coefficient κ of the whole chain; infinite if none is proven."""
        if not self.before:
            return self.rule.kappa(n, f) if isinstance(self.rule, CertifiedAggregator) else math.inf
        first: Any = self.before[0]
        kappa = replace(self, before=self.before[1:]).kappa(*first.output_counts(n, f))
        return first.kappa_before(kappa, n, f) if hasattr(first, "kappa_before") else math.inf

    def __call__(self, vectors: Vectors, context: Context) -> Floats:
        """Aggregate the vectors. Each non-finite vector is dropped and lowers f.

        Raises:
            ConfigError: The remaining vectors are too few, or most of their norms overflow.
        """
        vectors, context = _drop_non_finite(vectors, context)
        context = self._checked(vectors, context)
        reducer, rows = self._reducer(len(vectors), context)
        transform = None
        before = self.before
        # For a tall matrix, the n×n transform of NNM would be larger than its result.
        may_fuse = reducer and before and not is_tall(vectors)
        if may_fuse and has_shortcut(before[-1].__class__, "__call__", "column_transform"):
            # Fuse the last two components, so that the transformed matrix is never materialized.
            transform = cast("Any", before[-1]).column_transform
            before = before[:-1]
        for component in before:
            n, f = component.output_counts(len(vectors), context.f)
            devices = context.devices if n == len(vectors) else None
            vectors = component(vectors, context)
            assert len(vectors) == n
            if context.weights is None:
                context = replace(context, f=f, devices=devices)
        if reducer is None:
            aggregate = self.rule(vectors, context)
            shape = vectors.shape[1:]
            if (found := np.shape(aggregate)) != shape:
                raise ValueError(f"{self.rule} returned shape {found}, expected {shape}")
            return np.asarray(aggregate, np.float64)
        transform = transform(vectors, context) if transform else np.asarray
        return by_columns(lambda block: reducer(transform(block)), vectors, rows)

    @property
    def reads_rows(self) -> bool:
        """True for a built-in coordinate-wise aggregator after at most one pre-aggregator."""
        # Plug-ins, including subclasses of built-in components, expect an array.
        is_builtin = all(x.__module__.startswith("comlad.") for x in (self.rule, *self.before))
        is_separable = any(hasattr(self.rule, x) for x in ("column_reducer", "aggregate_sparse"))
        return is_builtin and is_separable and len(self.before) <= 1

    def by_blocks(self, rows: Rows, context: Context, out: NDArray[Any]) -> NDArray[Any]:
        """Aggregate block by block into `out`, shape (Q,), and return it; requires `reads_rows`."""
        context = self._checked(rows, context)
        before = cast("Any", self.before)
        reducer, n = self._reducer(len(rows), context)
        transform = before[0].column_transform(rows, context) if before else np.asarray
        if reducer is None:
            return by_columns(lambda block: self.rule(transform(block), context), rows, out=out)
        if isinstance(transform, Mixing) and isinstance(reducer, SortedColumns):
            distinct, copies = transform.without_copies()
            if len(copies) <= MAX_DISTINCT:
                transform = distinct
                reducer = replace(reducer, copies=copies)
        return by_columns(lambda block: reducer(transform(block)), rows, n, out)

    def _reducer(self, n: int, context: Context) -> tuple[ColumnReducer | None, int]:
        """The aggregator's `column_reducer`, if it applies, and the number of its input vectors."""
        has_reducer = has_shortcut(self.rule.__class__, "__call__", "column_reducer")
        if context.weights is not None or not has_reducer:
            return None, n
        n, f = self._output_counts(n, context.f)
        return cast("Any", self.rule).column_reducer(n, f), n

    def _output_counts(self, n: int, f: int) -> tuple[int, int]:
        for component in self.before:
            n, f = component.output_counts(n, f)
        return n, f

    def simplified(self, context: Context, n: int) -> Context:
        """Drop equal weights, unless the n vectors are too few for the unweighted aggregator."""
        plain = context.without_equal_weights()
        # Krum's n > 2f + 2 can hold for the samples and fail for the vectors.
        return context if plain is context or self.shortfall(n, plain.f) else plain

    def _checked(self, vectors: Matrix, context: Context) -> Context:
        """Check n, f and the weights; drop equal weights if the unweighted aggregator applies."""
        if context.weights is None:
            self.check(len(vectors), context.f)
            return context
        self.check_weighted()
        require_enough(self.sample_shortfall(context.count(vectors), context.f))
        return self.simplified(context, len(vectors))


def _drop_non_finite(vectors: Vectors, context: Context) -> tuple[Vectors, Context]:
    if not (dropped := non_finite_rows(vectors)):
        return vectors, context
    finite = np.delete(np.arange(len(vectors)), dropped)
    devices = None if context.devices is None else tuple(context.devices[row] for row in finite)
    left = vectors[finite]
    kept = replace(context, weights=of_rows(context.weights, finite))
    f = max(context.f - (context.count(vectors) - kept.count(left)), 0)
    return left, replace(kept, f=f, devices=devices)


def non_finite_rows(vectors: Vectors) -> list[int]:
    # A row with a finite sum is finite. This decides most rows in one pass, without a copy.
    suspects = np.flatnonzero(~np.isfinite(np.einsum("ij->i", vectors))).tolist()
    return [row for row in suspects if not np.isfinite(vectors[row]).all()]


def _weights_objection(component: Any) -> str | None:
    """The reason why a component has no weighted version, and the fix; None if it has one."""
    match component:
        case MultiKrum(select=Integral()):
            return "select counts vectors, not samples; remove it"
        case TrimmedMean(trim=Integral()) | Phocas(trim=Integral()):
            return "an integer trim counts vectors, not samples; use a fraction or remove it"
        case Bulyan():
            return "it selects one vector at a time; use multi-krum"
        case MDA(exact=True) | SMEA():
            return "it selects a subset of whole devices; use caf, or mda with exact = false"
        case Bucketing():
            return "a small Byzantine device would corrupt the bucket of a large one; use nnm"
    is_declared = has_shortcut(component.__class__, "__call__", "uses_weights")
    fix = "its class must use context.weights and set uses_weights = True"
    return None if is_declared and component.uses_weights else fix
