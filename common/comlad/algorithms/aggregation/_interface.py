"""The interfaces of aggregators and pre-aggregators.

n is the number of vectors, Q is their dimension, and f of them may be Byzantine. If the vectors
have weights, the total weight W takes the place of n, and the Byzantine weight F that of f.
"""

from collections.abc import Callable, Collection, Mapping, Sized
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple, Protocol, runtime_checkable

import numpy as np
from numpy.random import Generator
from numpy.typing import ArrayLike, NDArray

from comlad.algorithms.aggregation._blocks import Floats, Indices, Vectors, weighted_sum
from comlad.algorithms.aggregation._copies import first_copies, total_weight
from comlad.arrays.memory import read_only
from comlad.arrays.named_tensors import NO_MODEL, NamedTensors, TensorSource, unavailable_tensors
from comlad.config.fields import Validated
from comlad.errors import ConfigError
from comlad.plugins.capabilities import Capabilities, need, promise, shortcut

# The state of each device by ID: a float64 number, or a read-only float64 array.
States = Mapping[int, Floats]
# The states that an aggregator changes. All states of a run must have the same shape.
NewStates = Mapping[int, ArrayLike]

_NO_TENSORS_IN_BLOCKS = unavailable_tensors(
    "to code that receives only some of the columns; remove blockwise, sparse and "
    "column_coefficients from the class"
)

_Arrays = Mapping[str, NDArray[Any]]


def _no_validation_loss(aggregate: Floats) -> float:
    message = "context.validation_loss requires uses_validation=True in the class's capabilities"
    raise ConfigError(message, key="aggregator", code="missing")


# Maps a block of columns of a rule's input, shape (n, w), to coefficients of the same shape.
ColumnCoefficients = Callable[[Floats], Floats]


class ReportedCoefficients(NamedTuple):
    """The arguments of one call of `Context.report_coefficients`."""

    coefficients: Floats | ColumnCoefficients
    previous: float = 0.0


class SharedMask(NamedTuple):
    """The ascending `columns` that all devices have sent, among `dimension` coordinates."""

    columns: NDArray[np.integer]
    dimension: int


@dataclass(frozen=True, slots=True, eq=False)
class Context:
    """The inputs of an aggregator other than the vectors.

    Args:
        f: The number of vectors that may be Byzantine; with weights, their total weight F.
        generator: The source of `rng`: a generator, or a function that lazily creates one and
            returns the same object on every call.
        devices: The device ID of each row; None after rows have been merged.
        previous: The previous aggregate, shape (Q,). None in the first step, or if no component
            sets `uses_previous`.
        weights: The number of samples behind each row, shape (n,); a row with weight w counts as w
            copies. None unless every component sets `uses_weights`.
        reports: Collects the calls of `report_coefficients`; None unless influence is measured.
        states: The state that the aggregator last returned for each device, if it sets
            `uses_state`. A new device has no entry, and an absent device keeps its entry.
        validation_loss: Maps a candidate aggregate, shape (Q,), to the validation loss of the model
            after the server's step with that aggregate. The result is infinite instead of NaN. It
            requires `uses_validation`.
        load_tensors: The source of `tensors`.
        influence_seed: Selects the columns of long vectors in which influence is measured.
        mask: Set if the vectors contain only the columns of the round's shared mask.
        key: 16 bytes that stay the same throughout a run. They derive from the seed if comlad has
            started every device on the server's machine, and are otherwise secret.
    """

    f: int
    generator: Generator | Callable[[], Generator]
    devices: tuple[int, ...] | None = None
    previous: Floats | None = None
    weights: NDArray[np.int64] | None = None
    reports: list[ReportedCoefficients] | None = None
    states: States = field(default_factory=dict)
    validation_loss: Callable[[Floats], float] = _no_validation_loss
    load_tensors: TensorSource = NO_MODEL
    influence_seed: int = 0
    mask: SharedMask | None = None
    key: bytes = field(default=bytes(16), repr=False)

    @property
    def tensors(self) -> NamedTensors:
        """The model's tensors, with their columns in the vectors.

        If only the columns of a shared mask are aggregated, each tensor has only its part of them.

        Raises:
            ConfigError: The tensors are unknown, or the component is called on blocks of columns.
        """
        return self.load_tensors()

    def in_blocks(self) -> Context:
        """The context for code that receives blocks of columns, which the tensors do not fit."""
        return replace(self, load_tensors=_NO_TENSORS_IN_BLOCKS)

    @property
    def rng(self) -> Generator:
        """The random generator of this round, for breaking ties and grouping vectors."""
        return self.generator() if callable(self.generator) else self.generator

    def count(self, vectors: Sized) -> int:
        """The number of vectors n; with weights, the total weight W."""
        return total_weight(self.weights, len(vectors))

    def ascending(self, scores: Floats) -> NDArray[np.intp]:
        """Return the row indices sorted by ascending score, with ties in random order."""
        order = self.rng.permutation(len(scores))
        return order[np.argsort(scores[order], kind="stable")]

    def report_coefficients(
        self, coefficients: ArrayLike | ColumnCoefficients, *, previous: float = 0.0
    ) -> None:
        """State how a component has combined its n vectors, so that their influence can be shown.

        This is optional. The influence is left out unless the coefficients of all components
        reproduce the aggregate.

        Args:
            coefficients: For an aggregator that returns Σ c_i x_i, the c_i, shape (n,). If they
                differ between coordinates, a function that maps any w columns of the vectors to
                their coefficients, both of shape (n, w). For a pre-aggregator, the factor of each
                vector, shape (n,), or the matrix that mixes the vectors, shape (n', n).
            previous: The coefficient of the previous aggregate, if an aggregator adds it.
        """
        if self.reports is None:
            return
        reported = coefficients if callable(coefficients) else np.array(coefficients, np.float64)
        self.reports.append(ReportedCoefficients(reported, previous))

    def combine(
        self, coefficients: Floats, vectors: Vectors, rows: NDArray[np.intp] | None = None
    ) -> Floats:
        """Return Σ c_i x_i in float64, shape (Q,), and report the coefficients c_i.

        If `rows` is given, `coefficients[k]` belongs to row `rows[k]`, and other rows are dropped.
        """
        if rows is not None:
            coefficients = np.bincount(rows, coefficients, len(vectors)).astype(np.float64)
        self.report_coefficients(coefficients)
        return weighted_sum(coefficients, vectors)

    def select(self, row: int, vectors: Vectors) -> Floats:
        """Return one vector as the aggregate, in float64, and report its coefficient of 1."""
        self.report_coefficients(np.arange(len(vectors)) == row)
        return np.array(vectors[row], np.float64)

    def mean_of_first(self, vectors: Vectors, order: NDArray[np.intp], count: int) -> Floats:
        """Return the mean of the first `count` vectors, or samples, in `order`, and report it."""
        if self.weights is None:
            return self.combine(np.full(count, 1 / count), vectors, rows=order[:count])
        return self.combine(first_copies(order, self.weights, count) / count, vectors)

    def without_equal_weights(self) -> Context:
        """Return an equivalent context without weights if all rows have the same weight w.

        The new context has f = ⌊F/w⌋. If the weights differ or are None, `self` is returned.
        """
        if self.weights is None or (self.weights != self.weights[0]).any():
            return self
        return replace(self, f=self.f // int(self.weights[0]), weights=None)


# Maps a block of columns of the input, shape (n, w), to a new array of shape (n', w).
ColumnTransform = Callable[[NDArray[np.floating]], NDArray[np.floating]]
# Aggregates a block of columns, shape (n, w), into shape (w,); may run in several threads at once.
ColumnReducer = Callable[[NDArray[np.floating]], Floats]


@dataclass(frozen=True, kw_only=True)
class SharedCapabilities(Capabilities):
    """The capabilities that both aggregators and pre-aggregators can declare.

    Attributes:
        uses_previous: The server passes the last aggregate as `context.previous`.
        uses_validation: The component calls `context.validation_loss`.
        uses_weights: The component uses `context.weights`; `shortfall` receives W and F.
        ignores_zero_columns: Columns in which all vectors are zero stay zero, and do not affect the
            other columns. With a shared mask, the component then receives only the mask's columns.
        averages: The component only averages, so a single vector can move its result arbitrarily
            far. A run that expects attackers gets a warning if all its components do.
        tolerates_rounding: Audits may grant devices a tolerance for rounding errors.
    """

    uses_previous: bool = need()
    uses_validation: bool = need()
    uses_weights: bool = shortcut(bypasses=["__call__"])
    ignores_zero_columns: bool = promise()
    averages: bool = promise()
    tolerates_rounding: bool = promise()


@dataclass(frozen=True, kw_only=True)
class AggregatorCapabilities(SharedCapabilities):
    """The declaration of an `Aggregator`; see also `SharedCapabilities`.

    Attributes:
        uses_state: `__call__` reads `context.states`, and returns the aggregate together with the
            new state of any devices by ID. The states are checkpointed.
        blockwise: `__call__` treats each coordinate independently, and draws no random numbers. It
            may then be called on blocks of columns, in several threads at once, so that the server
            never builds the matrix of a large model.
        weighs_rows: The result is Σ c_i x_i. `coefficients(vectors, context)` returns the c_i,
            shape (n,), and the new states, and replaces `__call__`. `vectors` may be the lazy
            matrix `Rows`, so that the server never builds the matrix of a large model.
        reduces_columns: `column_reducer(n, f)` returns a `ColumnReducer`, which replaces `__call__`
            for unweighted vectors.
        sparse: The class is a `SparseAggregator`.
        plain_mean: The result is the mean of all vectors. If no attackers are expected, a model's
            buffers then also get the mean instead of the median.
        votes: The result depends only on the signs of the vectors, and its values are 1, −1 or 0.
            `__call__` may then receive just the signs, as int8, and the device table measures the
            signs. Settings that do not suit a vote get a warning.
    """

    uses_state: bool = need()
    blockwise: bool = promise()
    weighs_rows: bool = shortcut(bypasses=["__call__"], requires=["coefficients"])
    reduces_columns: bool = shortcut(bypasses=["__call__"], requires=["column_reducer"])
    sparse: bool = shortcut(bypasses=["__call__"], requires=["aggregate_sparse"])
    plain_mean: bool = promise()
    votes: bool = promise()

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.blockwise and (self.uses_previous or self.uses_state or self.uses_validation):
            message = (
                "an aggregator with uses_previous, uses_state or uses_validation needs whole "
                "vectors; remove blockwise"
            )
            raise ConfigError(message, code="conflict")
        if self.weighs_rows and not self.uses_state:
            message = "weighs_rows=True requires uses_state=True; declare both"
            raise ConfigError(message, code="conflict")


@dataclass(frozen=True, kw_only=True)
class PreAggregatorCapabilities(SharedCapabilities):
    """The declaration of a `PreAggregator`; see also `SharedCapabilities`.

    Attributes:
        blockwise: `column_transform(vectors, context)` returns a `ColumnTransform` that equals
            `__call__` on these vectors, so that the whole output is never stored. `vectors` may be
            the lazy matrix `Rows`. The method may skip random draws, because it is used only before
            a coordinate-wise aggregator, which needs no random numbers.
        sparse: `__call__` only rescales each vector, by factors that depend on the norms. It may
            then receive just the nonzero values of sparse vectors.
        clips: The component limits the norm of every vector, which audits need before a mean.
    """

    blockwise: bool = promise(bypasses=["__call__"], requires=["column_transform"])
    sparse: bool = promise()
    clips: bool = need()


@runtime_checkable
class Aggregator(Protocol):
    """An aggregator: a frozen dataclass whose fields are its parameters.

    It may declare `capabilities = AggregatorCapabilities(…)`. It may also implement
    `CertifiedAggregator`, `RemovesOutliers` and `HasColumnCoefficients`.
    """

    def shortfall(self, n: int, f: int) -> str | None:
        """Return an error message if n vectors are too few for f Byzantine ones, otherwise None.

        It is called in every round, so it must be fast and must not raise. A class without this
        method requires an honest majority, n > 2f.
        """

    def __call__(self, vectors: NDArray[np.floating], context: Context) -> Floats | Any:
        """Aggregate finite float32 or float64 vectors, shape (n, Q), into float64 of shape (Q,).

        The rows are sorted by device ID and must not be modified. `Aggregation` calls this method
        only if `shortfall` has returned None. With `uses_state`, the result is a tuple of the
        aggregate and the `NewStates`.
        """


class PreAggregator(Protocol):
    """A transformation of the vectors before the aggregator; also a frozen dataclass.

    It may declare `capabilities = PreAggregatorCapabilities(…)`, and may implement
    `CertifiedPreAggregator`.
    """

    def shortfall(self, n: int, f: int) -> str | None:
        """Like `Aggregator.shortfall`, and also optional."""

    def output_counts(self, n: int, f: int) -> tuple[int, int]:
        """The number of output vectors, and how many of them may be Byzantine.

        If there are n outputs, each row must still belong to the same device. With weights, there
        must be n outputs, and each row keeps its weight. A class without this method keeps n and f.
        """

    def __call__(self, vectors: NDArray[np.floating], context: Context) -> NDArray[np.floating]:
        """Transform vectors of shape (n, Q) into n' vectors with the same dimension and dtype.

        n' is the first result of `output_counts`.
        """


@runtime_checkable
class CertifiedAggregator(Protocol):
    """An aggregator with a proven robustness coefficient κ (Allouah et al., AISTATS 2023).

    It is (f, κ)-robust (Definition 2) if every set of n − f vectors, with mean x̄, satisfies
    ‖aggregate − x̄‖² ≤ κ · (mean of ‖x_i − x̄‖² over the set).
    """

    def kappa(self, n: int, f: int) -> float:
        """Return κ for n vectors, f of which may be Byzantine; infinite if no bound is proven."""


@runtime_checkable
class CertifiedPreAggregator(Protocol):
    """A pre-aggregator with a proven effect on the robustness coefficient κ."""

    def kappa_before(self, kappa: float, n: int, f: int) -> float:
        """Return the κ of this pre-aggregator followed by an aggregator whose own κ is `kappa`."""


@runtime_checkable
class RemovesOutliers(Protocol):
    """An aggregator that removes a fixed number of outliers. Fewer than f cause a warning."""

    def removed_count(self, n: int, f: int) -> int:
        """The number of outliers that are removed from n vectors."""


@runtime_checkable
class RefusesWeights(Protocol):
    """A component that does not support sample weights, at least with some of its parameters."""

    def weights_objection(self) -> str | None:
        """Explain why the component cannot use weights, and how to fix that; None if it can."""


@runtime_checkable
class HasColumnCoefficients(Protocol):
    """A coordinate-wise aggregator that reports its coefficients even if `__call__` is bypassed."""

    def column_coefficients(self, block: Floats, context: Context) -> Floats:
        """The coefficients of a block, shape (n, w); see `Context.report_coefficients`."""


@runtime_checkable
class UsesTrustedDevice(Protocol):
    """An aggregator that assumes that a given device is honest."""

    @property
    def trusted(self) -> int:
        """The ID of the trusted device."""


@runtime_checkable
class SparseAggregator(Protocol):
    """A coordinate-wise aggregator that handles sparse vectors without a dense matrix.

    It must declare `sparse=True`, and may be called for one range of coordinates at a time.
    """

    def aggregate_sparse(
        self, indices: Indices, values: Floats, n: int, dimension: int, context: Context
    ) -> Floats:
        """Aggregate n sparse vectors into a dense one, shape (`dimension`,).

        The caller has already checked that `shortfall` returns None.

        Args:
            indices: The coordinates of the values, concatenated over all vectors.
            values: The values at those coordinates. All other coordinates of a vector are zero.
            n: The number of vectors; with weights, their total weight W.
            dimension: The number of coordinates in this call.
            context: Its `weights` have one entry per value, not per vector. Its `previous` covers
                only the coordinates of this call.
        """


class Component(Validated):
    """The base class of built-in aggregators and pre-aggregators; by default, any n ≥ 1 works."""

    __slots__ = ()

    def shortfall(self, n: int, f: int) -> str | None:
        return None if n >= 1 else self._unmet("n ≥ 1", n, f)

    def _unmet(self, requirement: str, n: int, f: int) -> str:
        """The `shortfall` message for a requirement such as "n > 2f"."""
        return f"{type(self).__name__} requires {requirement}, but n = {n} and f = {f}"

    def _checked_count(self, vectors: Sized, context: Context) -> int:
        """Return n, or W with weights; raise ConfigError if it is too small for `context.f`."""
        n = context.count(vectors)
        require_enough(self.shortfall(n, context.f))
        return n


class NeedsHonestMajority(Component):
    """The base class of components that require n > 2f."""

    __slots__ = ()

    def shortfall(self, n: int, f: int) -> str | None:
        return None if 0 <= 2 * f < n else self._unmet("n > 2f", n, f)


def shortfall_of(component: Aggregator | PreAggregator, n: int, f: int) -> str | None:
    """Call `shortfall`, or require an honest majority if a plug-in omits that method."""
    if hasattr(component, "shortfall"):
        return component.shortfall(n, f)
    if 0 <= 2 * f < n:
        return None
    return f"{type(component).__name__} requires n > 2f, but n = {n} and f = {f}"


def output_counts_of(component: PreAggregator, n: int, f: int) -> tuple[int, int]:
    """Call `output_counts`, or keep n and f if a plug-in omits that method."""
    return component.output_counts(n, f) if hasattr(component, "output_counts") else (n, f)


def require_enough(shortfall: str | None) -> None:
    """Raise ConfigError with the reason that a `shortfall` method returned, if there is one."""
    if shortfall is not None:
        raise ConfigError(shortfall, code="too-few-replies")


def states_from_arrays(arrays: _Arrays) -> States:
    """The read-only state of each device by ID, from the result of `states_to_arrays`."""
    if "states" not in arrays:
        return {}
    rows = read_only(arrays["states"])
    return dict(zip(arrays["devices"].tolist(), rows, strict=True))


def states_to_arrays(states: States) -> _Arrays:
    """The form for checkpoints: ascending IDs as "devices", and one row of "states" for each."""
    if not states:
        return {}
    devices = sorted(states)
    rows = np.array([states[device] for device in devices])
    return {"devices": np.array(devices, np.int64), "states": rows}


def updated_states(rule: object, old: States, new: NewStates, devices: Collection[int]) -> States:
    """Check the states that a rule has returned for some of a round's devices, and merge them.

    Raises:
        ValueError: A state belongs to a different device, or the states differ in shape.
    """
    strangers = new.keys() - {*devices, *old}
    if strangers:
        message = f"{rule} returned states for {list(strangers)}, which are not in context.devices"
        raise ValueError(message)

    states = dict(old)
    for device, state in new.items():
        states[int(device)] = np.array(state, np.float64)
    shapes = {np.shape(state) for state in states.values()}
    if len(shapes) > 1:
        raise ValueError(f"{rule} returned states of different shapes: {sorted(shapes)}")
    return states
