"""A rule with its pre-aggregations."""

import math
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any, cast

import numpy as np
from numpy.typing import NDArray

from comlad.aggregation._blocks import BLOCK, by_columns, sum_over_blocks
from comlad.aggregation._bucketing import Bucketing
from comlad.aggregation._bulyan import Bulyan
from comlad.aggregation._clipping import AdaptiveRobustClipping, Clipping
from comlad.aggregation._columns import MAX_DISTINCT, SortedColumns
from comlad.aggregation._copies import of_rows
from comlad.aggregation._krum import Krum, MultiKrum
from comlad.aggregation._mda import MDA
from comlad.aggregation._mean import Mean, MeanOfSenders
from comlad.aggregation._mean_around import MeanAroundMedian, Phocas
from comlad.aggregation._median import Median
from comlad.aggregation._nnm import Mixing, NearestNeighborMixing
from comlad.aggregation._protocol import (
    Aggregator,
    ColumnRule,
    ColumnwisePreAggregator,
    Context,
    CoordinatewiseAggregator,
    PreAggregator,
    RobustAggregator,
    RobustPreAggregator,
    UsesTrustedDevice,
)
from comlad.aggregation._rows import Rows
from comlad.aggregation._smea import SMEA
from comlad.aggregation._trimmed_mean import TrimmedMean
from comlad.config import error_context, has_shortcut, invalid, require
from comlad.errors import ConfigError

# The parts that can read `Rows`. Those of plug-ins, also subclasses, expect an array.
_BLOCK_RULES = {Mean, MeanOfSenders, Median, TrimmedMean, MeanAroundMedian, Phocas}
_BLOCK_TRANSFORMS = {NearestNeighborMixing, Clipping, AdaptiveRobustClipping, Bucketing}


@dataclass(frozen=True, slots=True)
class Aggregation:
    """A rule after any number of pre-aggregations, which are applied in their order."""

    rule: Aggregator
    before: tuple[PreAggregator, ...] = ()
    # By n and f, which are the same in nearly all rounds.
    _plans: "dict[tuple[int, int], _Plan]" = field(
        default_factory=dict, init=False, repr=False, compare=False
    )

    @classmethod
    def of(cls, rule: "str | Mapping[str, object] | Aggregator | Aggregation") -> "Aggregation":
        """The aggregation of a rule's kind, its table, or the rule itself.

        Raises:
            ConfigError: A kind or parameter is unknown or invalid.
        """
        if isinstance(rule, Aggregation):
            return rule
        if isinstance(rule, str):
            rule = {"kind": rule}
        return cls.from_table(rule) if isinstance(rule, Mapping) else cls(rule)

    @classmethod
    def from_table(cls, table: Mapping[str, object]) -> "Aggregation":
        """Read the [aggregator] table of an experiment.

        Raises:
            ConfigError: A kind or parameter is unknown or invalid.
        """
        # Not at the top: the package, which has the registries, imports this module.
        from comlad.aggregation import AGGREGATORS, PREAGGREGATORS

        rule = {"kind": "mean", **table}
        before = rule.pop("before", [])
        right = 'must be a list of tables, such as [{ kind = "nnm" }]'
        if not (isinstance(before, list) and all(isinstance(each, Mapping) for each in before)):
            raise invalid("before", before, right)
        with error_context("before"):
            preaggregators = tuple(PREAGGREGATORS.read(each) for each in before)
        return cls(AGGREGATORS.read(rule, ["before"]), preaggregators)

    def to_table(self) -> dict[str, Any]:
        """The table that `from_table` reads back, with the defaults written out."""
        from comlad.aggregation import AGGREGATORS, PREAGGREGATORS

        before = [PREAGGREGATORS.write(each) for each in self.before]
        return {**AGGREGATORS.write(self.rule), "before": before}

    def check(self, n: int, f: int) -> None:
        """Raise ConfigError unless every part works for n vectors, f of them Byzantine."""
        for part in self.before:
            part.check(n, f)
            n, f = part.output_counts(n, f)
        self.rule.check(n, f)

    def shortfall(self, n: int, f: int) -> str | None:
        """The reason why n vectors, f of them Byzantine, are too few; None if they suffice."""
        try:
            self.check(n, f)
        except ConfigError as error:
            return str(error)
        return None

    def sample_shortfall(self, total: int, byzantine: int) -> str | None:
        """The same for weighted vectors of total weight W, of which F may be Byzantine."""
        try:
            self.check_samples(total, byzantine)
        except ConfigError as error:
            return str(error)
        return None

    def shortfall_of(self, vectors: NDArray[np.floating], context: Context) -> str | None:
        """The reason why the finite rows of a matrix are too few; None if they suffice."""
        vectors, context = _without_infinite(vectors, context)
        if context.weights is not None:
            return self.sample_shortfall(context.count(vectors), context.f)
        return self.shortfall(len(vectors), context.f)

    def check_run(self, devices: int, f: int) -> None:
        """Raise ConfigError unless it works for a run of devices 0, 1, …, f of them Byzantine.

        It must also work in rounds in which replies of Byzantine devices are rejected, and
        must get the vector of the trusted device, if it has one.
        """
        self.check(devices, f)
        for rejected in range(1, f + 1):
            with error_context(f"in a round with {rejected} of {devices} replies rejected:"):
                self.check(devices - rejected, f - rejected)
        if isinstance(self.rule, UsesTrustedDevice):
            right = f"must be one of 0 to {devices - 1}"
            require(self.rule.trusted < devices, "trusted", self.rule.trusted, right)
            n, remaining_f = devices, f
            for part in self.before:
                n, remaining_f = part.output_counts(n, remaining_f)
            right = "no pre-aggregation may merge that device's vector with others"
            require(n == devices, "trusted", self.rule.trusted, right)

    def check_weighted(self) -> None:
        """Raise ConfigError unless every part has a version for weighted vectors."""
        for part in (*self.before, self.rule):
            if (reason := _unweighted_because(part)) is not None:
                raise ConfigError(f"{part!r} cannot weight by samples: {reason}")

    def check_samples(self, total: int, byzantine: int) -> None:
        """Raise ConfigError unless it works for vectors of weight W, of which F is Byzantine."""
        if 2 * byzantine >= total and self.uses_f:
            found = f"{byzantine:,} of the {total:,} samples of these vectors may be Byzantine"
            raise ConfigError(f"{found}: must be fewer than half")
        self.check(total, byzantine)

    @property
    def uses_f(self) -> bool:
        """False if no part limits f, as for the mean after clipping."""
        try:
            self.check(1, 1)
        except ConfigError:
            return True
        return False

    def warning(self, n: int, f: int, unit: str = "vectors") -> str | None:
        """A warning if the rule's parameters let it remove fewer than f outliers of n vectors."""
        for part in self.before:
            n, f = part.output_counts(n, f)
        removed_count = getattr(self.rule, "removed_count", None)
        if removed_count is None or (removed := removed_count(n, f)) >= f:
            return None
        return (
            f"{self.rule} withstands only {removed} of {n} {unit}, but f = {f} may be Byzantine: "
            "the others enter the aggregate, however large; by default it removes f"
        )

    @property
    def uses_previous(self) -> bool:
        """Whether the rule or a pre-aggregation uses the previous aggregate."""
        # Called in every round, for which isinstance with a protocol takes too long.
        return any(getattr(part, "uses_previous", False) for part in (self.rule, *self.before))

    def kappa(self, n: int, f: int) -> float:
        """κ of the rule with its pre-aggregations; infinite if none is proven."""
        steps = []
        for part in self.before:
            steps.append((part, n, f))
            n, f = part.output_counts(n, f)
        kappa = self.rule.kappa(n, f) if isinstance(self.rule, RobustAggregator) else math.inf
        for part, n_before, f_before in reversed(steps):
            if not isinstance(part, RobustPreAggregator):
                return math.inf
            kappa = part.kappa_before(kappa, n_before, f_before)
        return kappa

    def __call__(self, vectors: NDArray[np.floating], context: Context) -> NDArray[np.float64]:
        """The aggregate; vectors that are not finite are left out, and f is lowered by each.

        Raises:
            ConfigError: A part does not work for the remaining vectors.
        """
        vectors, context = _without_infinite(vectors, context)
        if context.weights is not None:
            context = self._checked_weights(context, context.count(vectors))
        if context.weights is not None:
            for part in self.before:
                vectors = part(vectors, context)
            return self._apply_rule(vectors, context)
        n, f = len(vectors), context.f
        plan = self._plans.get((n, f))
        if plan is None:
            plan = self._plans[n, f] = _Plan.of(self, n, f)
        for part, n, f in plan.first:
            vectors, context = part(vectors, context), context.after(len(vectors), n, f)
            assert len(vectors) == n
        if plan.column_rule is None:
            return self._apply_rule(vectors, context)
        if plan.last is None:
            return by_columns(plan.column_rule, vectors)
        # Without a matrix of all transformed vectors.
        rule, transform = plan.column_rule, plan.last.column_transform(vectors, context)
        return by_columns(lambda block: rule(transform(block), True), vectors, plan.rows)

    @property
    def reads_rows(self) -> bool:
        """True if `by_blocks` can be used: a coordinate-wise rule after at most one other part."""
        has_transform = all(type(part) in _BLOCK_TRANSFORMS for part in self.before)
        return type(self.rule) in _BLOCK_RULES and len(self.before) <= 1 and has_transform

    def by_blocks(self, rows: Rows, context: Context, out: NDArray[Any]) -> NDArray[Any]:
        """Aggregate a block of columns at a time into `out`, shape (Q,), which is returned.

        Raises:
            ConfigError: A part does not work for so many vectors.
        """
        if context.weights is not None:
            context = self._checked_weights(context, context.count(rows))
        plan = _Plan.of(self, len(rows), context.f) if context.weights is None else None
        parts = cast("tuple[ColumnwisePreAggregator, ...]", self.before)
        transform = parts[0].column_transform(rows, context) if parts else np.asarray
        if plan is None or (rule := plan.column_rule) is None:
            return by_columns(lambda block: self.rule(transform(block), context), rows, out=out)
        if isinstance(transform, Mixing) and isinstance(rule, SortedColumns):
            distinct, copies = transform.without_copies()
            if len(copies) <= MAX_DISTINCT:
                transform, rule = distinct, replace(rule, copies=copies)
        return by_columns(lambda block: rule(transform(block), True), rows, plan.rows, out)

    def _checked_weights(self, context: Context, total: int) -> Context:
        self.check_weighted()
        self.check_samples(total, context.f)
        return context.without_equal_weights()

    def _apply_rule(self, vectors: NDArray[np.floating], context: Context) -> NDArray[np.float64]:
        aggregate = self.rule(vectors, context)
        if np.shape(aggregate) != (shape := vectors.shape[1:]):
            raise ValueError(f"{self.rule} returned shape {np.shape(aggregate)}: must be {shape}")
        return np.asarray(aggregate, np.float64)


@dataclass(frozen=True, slots=True)
class _Plan:
    """The steps of an aggregation of n vectors, f of them Byzantine.

    Args:
        first: The pre-aggregations that are applied to whole vectors, each with n and f after it.
        last: The one that is applied to a block of columns at a time, before `column_rule`.
        column_rule: The rule, if it can be applied to a block of columns.
        rows: The number of vectors that the rule is given.
    """

    first: tuple[tuple[PreAggregator, int, int], ...]
    last: ColumnwisePreAggregator | None
    column_rule: ColumnRule | None
    rows: int

    @classmethod
    def of(cls, aggregation: Aggregation, n: int, f: int) -> "_Plan":
        """Check all parts and plan their application.

        Raises:
            ConfigError: A part does not work for these n and f.
        """
        aggregation.check(n, f)
        first, last, column_rule = [], None, None
        for part in aggregation.before:
            n, f = part.output_counts(n, f)
            first.append((part, n, f))
        if has_shortcut(type(aggregation.rule), "__call__", "column_rule"):
            column_rule = cast("CoordinatewiseAggregator", aggregation.rule).column_rule(n, f)
            if first and has_shortcut(type(first[-1][0]), "__call__", "column_transform"):
                last = cast("ColumnwisePreAggregator", first.pop()[0])
        return cls(tuple(first), last, column_rule, n)


def _without_infinite(
    vectors: NDArray[np.floating], context: Context
) -> tuple[NDArray[np.floating], Context]:
    # A sum of squares is finite only if all values are.
    if vectors.size <= BLOCK and math.isfinite(np.vdot(vectors, vectors)):
        return vectors, context
    finite = finite_rows(vectors)
    if finite.all():
        return vectors, context
    devices = context.devices
    if devices is not None:
        devices = tuple(device for device, kept in zip(devices, finite, strict=True) if kept)
    left, kept = vectors[finite], replace(context, weights=of_rows(context.weights, finite))
    f = max(context.f - (context.count(vectors) - kept.count(left)), 0)
    return left, replace(kept, f=f, devices=devices)


def finite_rows(vectors: NDArray[np.floating]) -> NDArray[np.bool_]:
    """Whether all values of each row are finite."""
    # A row with a finite sum is finite. That settles most, in one pass and without a copy.
    with np.errstate(over="ignore", invalid="ignore"):
        sums = sum_over_blocks(lambda columns: vectors[:, columns].sum(axis=1), vectors, BLOCK)
        finite: NDArray[np.bool_] = np.isfinite(sums)
    for row in np.flatnonzero(~finite):
        finite[row] = np.isfinite(vectors[row]).all()
    return finite


def _unweighted_because(part: Any) -> str | None:
    """The reason why a part has no weighted version, with the way out; None if it has one."""
    reason = None
    match part:
        case Krum(neighbors="n-f-2") | MultiKrum(neighbors="n-f-2"):
            reason = 'the 2 of n − f − 2 counts vectors; use neighbors = "n-f-1"'
        case MultiKrum(select=int()):
            reason = "select counts vectors; leave it out"
        case TrimmedMean(trim=int()) | Phocas(trim=int()):
            reason = "a whole number as trim counts vectors; give a share, or leave it out"
        case Bulyan():
            reason = 'it counts vectors; use multi-krum with neighbors = "n-f-1"'
        case MDA(exact=True) | SMEA():
            reason = "it chooses a subset of whole devices; use caf, or mda with exact = false"
        case Bucketing():
            reason = "a small Byzantine device would spoil the bucket of a large one; use nnm"
        case _ if not (
            getattr(part, "uses_weights", False)
            and has_shortcut(part.__class__, "__call__", "uses_weights")
        ):
            reason = "its class must use context.weights, and say so by uses_weights = True"
    return reason
