"""The interfaces of aggregation rules and pre-aggregations."""

from collections.abc import Callable, Sized
from dataclasses import dataclass, replace
from typing import Protocol, runtime_checkable

import numpy as np
from numpy.random import Generator
from numpy.typing import NDArray

from comlad.aggregation._rows import Matrix
from comlad.errors import ConfigError


@dataclass(frozen=True, slots=True, eq=False)
class Context:
    """The inputs of a rule besides the vectors.

    Args:
        f: The number of vectors that may be Byzantine; with weights F, their weight.
        generator: Where `rng` comes from: the generator itself, or a function that returns the
            same one in every call and is called only if a rule draws.
        devices: The device id of each row; None if rows are no longer single devices'.
        previous: The aggregate of the previous step, shape (Q,). None before the first step,
            and in a run where no rule has `uses_previous`.
        weights: The number of samples behind each row, shape (n,): a row counts as so many copies
            of itself. Always None unless every part has `uses_weights`.
    """

    f: int
    generator: Generator | Callable[[], Generator]
    devices: tuple[int, ...] | None = None
    previous: NDArray[np.float64] | None = None
    weights: NDArray[np.int64] | None = None

    @property
    def rng(self) -> Generator:
        """The random numbers of this round, to break ties and to group vectors."""
        return self.generator() if callable(self.generator) else self.generator

    def count(self, vectors: Sized) -> int:
        """n, the number of the vectors; with weights W, the sum of these."""
        return len(vectors) if self.weights is None else int(self.weights.sum())

    def without_equal_weights(self) -> "Context":
        """The context without weights if all are equal, with as many vectors as fit into F."""
        if self.weights is None or (self.weights != self.weights[0]).any():
            return self
        return replace(self, f=self.f // int(self.weights[0]), weights=None)

    def after(self, rows: int, n: int, f: int) -> "Context":
        """The context after a pre-aggregation of so many rows into n, f of them Byzantine."""
        if n == rows and f == self.f:
            return self
        return replace(self, f=f, devices=self.devices if n == rows else None)


# Computes a block of columns of the result, (n', w), from these columns of the vectors, (n, w). The
# result is a new array.
ColumnTransform = Callable[[NDArray[np.floating]], NDArray[np.floating]]


class Aggregator(Protocol):
    """An aggregation rule: a frozen dataclass whose fields are its parameters.

    A rule that uses `context.previous` has an attribute `uses_previous = True`. Otherwise the
    server does not keep the aggregate, which is as large as the model. One that uses
    `context.weights` has `uses_weights = True`; its `check` then gets W and F as n and f.
    One that may remove fewer than f outliers has a method `removed_count(n, f)`, for a warning.
    """

    def shortfall(self, n: int, f: int) -> str | None:
        """The reason why n vectors, f of them Byzantine, are too few; None if they are enough.

        It is called in every round, so it must be fast and must not raise.
        """

    def __call__(self, vectors: NDArray[np.floating], context: Context) -> NDArray[np.float64]:
        """The aggregate, float64 of shape (Q,), of finite vectors, float32 or float64 of (n, Q).

        The rows are in the order of the device ids, and must not be changed. `Aggregation`
        calls `check` first.
        """


class PreAggregator(Protocol):
    """A transformation of the vectors before the rule: a frozen dataclass, like a rule."""

    def shortfall(self, n: int, f: int) -> str | None:
        """The reason why n vectors, f of them Byzantine, are too few; None if they are enough."""

    def output_counts(self, n: int, f: int) -> tuple[int, int]:
        """The number of vectors it returns for n, and how many of them may be Byzantine.

        If it returns n vectors, row i must still belong to the device of row i. With weights it
        must return n, and each row keeps its weight.
        """

    def __call__(self, vectors: NDArray[np.floating], context: Context) -> NDArray[np.floating]:
        """The vectors that the rule is given, shape (n', Q), of the same dtype."""


class ColumnRule(Protocol):
    """Aggregates a block of columns. May be called in several threads."""

    def __call__(
        self, block: NDArray[np.floating], may_overwrite: bool = False
    ) -> NDArray[np.float64]:
        """The aggregate, shape (w,), of a block of shape (n, w), which it may overwrite if told."""


class CoordinatewiseAggregator(Protocol):
    """A rule whose aggregate depends in every coordinate on that coordinate of the vectors only."""

    def column_rule(self, n: int, f: int) -> ColumnRule:
        """The rule for n vectors, f of them Byzantine. The caller calls `check` first."""


@runtime_checkable
class ColumnwisePreAggregator(Protocol):
    """A pre-aggregation that can transform a block of columns at a time.

    Before a coordinate-wise rule, the matrix of all transformed vectors is then not needed. Such a
    rule does not draw, so that the transformation need not draw more than it uses.
    """

    def column_transform(self, vectors: Matrix, context: Context) -> ColumnTransform:
        """The function that transforms any block of columns of these vectors."""


@runtime_checkable
class RobustAggregator(Protocol):
    """A rule with a proven robustness coefficient κ (Allouah et al., AISTATS 2023, Definition 2).

    It is (f, κ)-robust if for any n − f of the vectors, with mean x̄,
    ‖aggregate − x̄‖² ≤ κ · (mean of ‖x_i − x̄‖² over these n − f).
    """

    def kappa(self, n: int, f: int) -> float:
        """κ for n vectors, f of them Byzantine; infinite if none is proven."""


@runtime_checkable
class RobustPreAggregator(Protocol):
    """A pre-aggregation with a proven κ together with any robust rule."""

    def kappa_before(self, kappa: float, n: int, f: int) -> float:
        """κ of both together; `kappa` is that of the rule for the vectors it is given."""


@runtime_checkable
class UsesTrustedDevice(Protocol):
    """A rule that assumes that one given device is honest."""

    @property
    def trusted(self) -> int:
        """The id of that device."""


@runtime_checkable
class SparseAggregator(Protocol):
    """A coordinate-wise rule that can aggregate sparse vectors without a dense matrix.

    Every coordinate of its aggregate depends on that coordinate of the vectors only, so that
    it can be called for a range of coordinates at a time.
    """

    def aggregate_sparse(
        self,
        indices: NDArray[np.int64],
        values: NDArray[np.float64],
        n: int,
        dimension: int,
        context: Context,
    ) -> NDArray[np.float64]:
        """The aggregate, shape (Q,), of n sparse vectors. The caller calls `check` first.

        Args:
            indices: The coordinates of all vectors' values, one vector after the other.
            values: The values at these coordinates; all others are zero.
            n: The number of vectors; with weights W.
            dimension: Q.
            context: As for `__call__`; `previous` has the same Q coordinates, and `weights`
                has for each of the values the weight of its vector.
        """


class NeedsHonestMajority:
    """A base class for components that require n > 2f."""

    __slots__ = ()

    def shortfall(self, n: int, f: int) -> str | None:
        return None if 0 <= 2 * f < n else unmet(self, "n > 2f", n, f)


def unmet(component: object, requirement: str, n: int, f: int) -> str:
    """The `shortfall` of a component whose requirement on n and f does not hold."""
    found = f"there are n = {n} vectors and f = {f} may be Byzantine"
    return f"{type(component).__name__} requires {requirement}, but {found}"


def require_enough(shortfall: str | None) -> None:
    """Raise a shortfall, if there is one, as a ConfigError."""
    if shortfall is not None:
        raise ConfigError(shortfall, code="too-few-replies")


def checked_count(component: Aggregator | PreAggregator, vectors: Sized, context: Context) -> int:
    """Return `context.count(vectors)`, or raise ConfigError if the component requires more."""
    n = context.count(vectors)
    require_enough(component.shortfall(n, context.f))
    return n
