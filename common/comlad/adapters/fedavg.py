"""Robust federated averaging (FedAvg) on named arrays.

`comlad.adapters.flower` and `comlad.adapters.nvflare` share this code, which imports neither
framework. Throughout, f is the number of clients that may be Byzantine or, if clients are weighted,
their total weight.
"""

import re
import reprlib
from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from io import BytesIO
from math import prod
from typing import Any

import numpy as np
from numpy.lib import format as npy
from numpy.random import Generator
from numpy.typing import NDArray

from comlad.algorithms.aggregation import (
    Aggregation,
    Context,
    Weighting,
    aggregate_buffers,
    check_byzantine_bound,
    tolerated_count,
    trimmed_averages,
)
from comlad.arrays.named_tensors import NamedTensors
from comlad.arrays.tensors import BUFFERS, is_buffer, total_size, views
from comlad.config.checks import (
    SAMPLE_COUNT_REQUIREMENT,
    invalid_value_error,
    is_sample_count,
    require,
)
from comlad.config.fields import Fraction, PositiveInt, Validated
from comlad.errors import ConfigError, MessageError, Notice, RoundError, brief

__all__ = ["GlobalModel", "RobustAveraging", "check_buffers", "read_array"]

# The supported numpy dtype kinds.
_FLOAT_KINDS = "f"
_INTEGER_KINDS = "iub"

Arrays = Mapping[str, NDArray[Any]]
Metrics = Mapping[str, int | float | list[int] | list[float]]
# The name of a metric, and its length if it is a list.
_MetricSignature = tuple[str, int | None]


@dataclass(frozen=True, slots=True, eq=False)
class Trained:
    """A client's trained model, after validation.

    Attributes:
        update: The client's parameters minus the global parameters, flattened to shape (Q,).
        buffers: The client's buffers by name.
    """

    update: NDArray[np.floating]
    buffers: Arrays


class GlobalModel:
    """The arrays of the global model, divided into Q parameters and the buffers.

    Buffers are state that is not trained by gradients, such as BatchNorm's running statistics. The
    aggregator sees only the parameters; `aggregate_buffers` combines the buffers.

    Args:
        arrays: The model's arrays by name. They are not copied and not modified.
        buffers: A regular expression that matches part of each buffer's name.

    Raises:
        ConfigError: An array is not numeric, or the model has no parameters.
    """

    def __init__(self, arrays: Arrays, buffers: str = BUFFERS) -> None:
        self._arrays = dict(arrays)
        for name, array in arrays.items():
            if array.dtype.kind not in _FLOAT_KINDS + _INTEGER_KINDS:
                message = f"array {name!r} must contain floats or integers, but is {array.dtype}"
                raise ConfigError(message, code="wrong-type")

        self._parameters = {
            name: array.shape
            for name, array in arrays.items()
            if not is_buffer(name, array, buffers)
        }
        if not total_size(self._parameters):
            raise ConfigError("the model has only buffers and no parameters", code="missing")
        widest = max(arrays[name].itemsize for name in self._parameters)
        self._dtype = np.dtype(np.float32 if widest <= 4 else np.float64)

    def tensors(self) -> NamedTensors:
        """The parameters, with their positions in an update."""
        return NamedTensors.of(self._parameters)

    @np.errstate(over="ignore", invalid="ignore")
    def read(self, arrays: Arrays, *, are_differences: bool = False) -> Trained:
        """Validate the arrays of a client's reply, and compute its update.

        Args:
            arrays: The client's arrays by name.
            are_differences: True if the client sent its model minus the global model, and False if
                it sent the model itself.

        Raises:
            MessageError: An array is not finite, or the names, shapes or dtypes do not match those
                of the global model.
        """
        if missing := self._arrays.keys() - arrays.keys():
            raise MessageError(f"array {min(missing)!r} is missing", code="missing")
        if unknown := arrays.keys() - self._arrays.keys():
            name = brief(min(unknown))
            raise MessageError(f"array {name} is not in the global model", code="unknown-name")

        update = np.empty(total_size(self._parameters), self._dtype)
        parts = dict(views(self._parameters, update))
        buffers = {}
        for name, current in self._arrays.items():
            sent = arrays[name]
            _check_shape_and_dtype(name, sent, current)
            if name in parts:
                values = parts[name]  # a view of `update`
                values[...] = sent
                if not are_differences:
                    values -= current
            else:
                values = current + sent if are_differences else sent
                values = values.astype(current.dtype)
                buffers[name] = values
            if not np.isfinite(values).all():
                raise MessageError(f"array {name!r} contains infinity or NaN", code="not-finite")
        return Trained(update, buffers)

    @np.errstate(over="ignore", invalid="ignore")
    def updated(
        self, update: NDArray[np.float64], buffers: Sequence[Arrays], weights: NDArray[np.int64]
    ) -> Arrays:
        """Apply the aggregated update, and take the weighted median of the replies' buffers.

        Args:
            update: The aggregate of the parameter updates, shape (Q,).
            buffers: The buffers of each of the n replies.
            weights: The weight of each reply, shape (n,).

        Returns:
            The arrays of the next global model, with the shapes and dtypes of the current model.

        Raises:
            RoundError: The result is not finite.
        """
        parts = dict(views(self._parameters, update))
        arrays = {}
        for name, current in self._arrays.items():
            if name in parts:
                new = current.ravel() + parts[name].ravel()
            else:
                rows = np.stack([reply[name].ravel() for reply in buffers])
                new = aggregate_buffers(rows, weights)
            arrays[name] = new.reshape(current.shape).astype(current.dtype)
            if not np.isfinite(arrays[name]).all():
                raise RoundError(f"array {name!r} would not be finite", code="not-finite")
        return arrays


@dataclass(eq=False)
class RobustAveraging(Validated):
    """The replies of one round, and the aggregation of their models and metrics.

    Call `start`, then `accept` or `reject` for each reply, then `next_model` and `average_metrics`.
    With weights, call `record_sample_count` before `accept`. Replies may arrive in any order.

    Args:
        aggregation: The aggregator and its pre-aggregators.
        f: The number or fraction of a round's clients that may be Byzantine. With weights, a
            fraction refers to the samples.
        warn: The function that logs a warning.
        noun: The framework's word for a client, for messages.
        is_weighted: True if clients are weighted by their sample counts.
        certified: Certified sample counts by client, which users pass as `samples`. They limit each
            client's weight, and unlisted clients are rejected.
        cap: The maximum fraction of the weight for one client.
        quorum: The minimum number of accepted replies (default: a majority of the sampled clients).
        rng: A generator or a seed for randomized aggregators (default: unseeded).

    Raises:
        ConfigError: An argument is invalid, or the aggregation does not support the weights.
    """

    aggregation: Aggregation
    f: int | float
    warn: Callable[[Notice], None]
    noun: str
    is_weighted: bool = False
    certified: Mapping[Any, int] | None = None
    cap: Fraction | None = None
    quorum: PositiveInt | None = None
    rng: Generator | int | None = None

    def __post_init__(self) -> None:
        check_byzantine_bound("f", self.f)
        Validated.__post_init__(self)
        for key, value in (("samples", self.certified), ("cap", self.cap)):
            if value is not None and not self.is_weighted:
                raise ConfigError(f"{key} requires sample weights", key=key, code="conflict")

        self._certified: dict[Any, int] = {}
        for client, count in (self.certified or {}).items():
            hint = f"check the entry for {client!r}"
            require(
                is_sample_count(count),
                "samples",
                count,
                f"must be {SAMPLE_COUNT_REQUIREMENT}",
                hint,
            )
            self._certified[client] = int(count)

        self._rng = np.random.default_rng(self.rng)
        # Maps each client to the latest sample count that it has reported.
        self._reported: dict[Any, int] = {}
        self._warnings: list[Notice] = []  # the previous round's warnings about weights
        self._previous: NDArray[np.float64] | None = None  # the previous round's aggregate
        self.start(())

        self.aggregation.check_standalone()
        if self.is_weighted:
            self.aggregation.check_weighted()
            self._weighting().check(self.aggregation, "f")

    def start(self, sampled: Collection[Any]) -> None:
        """Start a round with these clients; more may be added to `sampled` later."""
        self.sampled = set(sampled)
        self.accepted: dict[Any, Metrics] = {}
        self._trained: dict[Any, Trained] = {}
        self._rejected: set[Any] = set()

    def record_sample_count(self, client: Any, count: Any, key: str) -> None:
        """Record a client's sample count, unless the client has already replied in this round.

        Args:
            client: The client's ID or name.
            count: The reported value, which is untrusted. None means that it is missing.
            key: The name of the reply's field that contains the count, for error messages.

        Raises:
            MessageError: The client is not certified, or the count is missing or invalid.
        """
        if self._certified and client not in self._certified:
            raise MessageError(f"the {self.noun} is not listed in `samples`", code="unexpected")
        if count is None:
            raise MessageError(f"{key}, the number of samples, is missing", key=key, code="missing")
        if not is_sample_count(count):
            message = f"{key} must be {SAMPLE_COUNT_REQUIREMENT}, but is {reprlib.repr(count)}"
            raise MessageError(message, key=key)
        if not self._has_replied(client):
            self._reported[client] = int(count)

    def accept(self, client: Any, metrics: Metrics, trained: Trained | None = None) -> None:
        """Keep a validated reply, unless the client has already replied in this round.

        `trained` is None for a reply that contains only metrics, as in an evaluation round.
        """
        if self._has_replied(client):
            return
        self.accepted[client] = metrics
        if trained is not None:
            self._trained[client] = trained

    def warn_about(self, client: Any, reason: object) -> None:
        """Warn that a client's reply is left out of the round.

        Warns:
            adapter-reply-rejected: A Flower or NVFlare client has failed or sent a malformed reply,
                which is left out of the round.
                Fix: Check that client's code and log, using the reason in the message.
        """
        text = f"the reply of {self.noun} {client} is rejected: {reason}"
        self.warn(Notice("adapter-reply-rejected", text))

    def reject(self, client: Any, reason: MessageError) -> None:
        """Warn about a malformed reply, and count its client as Byzantine."""
        self.warn_about(client, reason)
        # Each rejected client lowers the aggregator's f. A client that already has an accepted
        # update must not lower it, because that update is still aggregated.
        if client not in self.accepted:
            self._rejected.add(client)

    def next_model(self, model: GlobalModel) -> Arrays | None:
        """Aggregate the accepted replies into the next global model.

        If the round must be skipped, this logs the reason as a warning and returns None.

        Warns:
            adapter-round-skipped: The replies of a Flower or NVFlare round could not be aggregated,
                so the model is unchanged.
                Fix: If too few replies were valid, sample more clients or lower `tolerate`.
        """
        try:
            return self._next_model(model)
        except (RoundError, ConfigError) as error:  # an aggregator may reject n, f or the weights
            self.warn(Notice("adapter-round-skipped", f"the model does not change: {error}"))
            return None

    def common_metrics(self) -> list[tuple[Metrics, int]]:
        """Return the metrics and the weight of each client that reports all common metrics.

        The module-level function `common_metrics` decides which metrics are common.
        """
        all_weights = self._weighting().weights
        if sum(all_weights[client] for client in self.accepted) >= 2**63:  # would overflow int64
            return []

        weights, f = self._weights()
        reports = [self.accepted[client] for client in sorted(self.accepted)]
        complete = common_metrics(reports, weights, f)
        return [(metrics, int(weights[index])) for index, metrics in complete.items()]

    def average_metrics(self) -> dict[str, float | list[float]] | None:
        """The trimmed mean of each common metric; None if there are no reports."""
        common = self.common_metrics()
        if not common:
            return None
        reports = [metrics for metrics, _ in common]
        report_weights = [weight for _, weight in common]

        # A client that lacks a common metric is Byzantine, so its weight counts toward f.
        weights, f = self._weights()
        left_out = int(weights.sum()) - sum(report_weights)
        return trimmed_averages(reports, np.array(report_weights), f=max(f - left_out, 0))

    def _has_replied(self, client: Any) -> bool:
        return client in self.accepted or client in self._rejected

    def _checked_weights(self) -> tuple[NDArray[np.int64], int]:
        """Return the weights of the accepted replies, and the f to pass to the aggregator.

        Raises:
            RoundError: There are too few replies, or a fractional f rounds down to 0 clients.
            ConfigError: The weights are unsafe for the aggregator.
        """
        n = len(self.accepted)
        sampled = len(self.sampled)
        quorum = self.quorum or (sampled // 2 + 1)
        if n < quorum:
            raise RoundError(f"{n} of {sampled} replies were accepted, but the quorum is {quorum}")

        if self.is_weighted:
            self._check_weighting()
            return self._weights()

        if self.f > 0 and tolerated_count(self.f, sampled) == 0:
            raise RoundError(f"f = {self.f} rounds down to 0 of {sampled} {self.noun}s; increase f")
        # Missing clients may be honest, so they lower f only as far as the aggregator requires.
        missing = sampled - n - len(self._rejected)
        weights, f = self._weights()
        f_if_missing_are_byzantine = max(f - missing, 0)
        return weights, self.aggregation.largest_f(n, max_f=f, min_f=f_if_missing_are_byzantine)

    def _check_weighting(self) -> None:
        """Raise ConfigError if the weights are unsafe, and log the warnings that are new."""
        weighting = self._weighting()
        weighting.check(self.aggregation, "f")

        previous = self._warnings
        self._warnings = weighting.warnings(self.aggregation)
        for warning in self._warnings:
            if warning not in previous:
                self.warn(warning)

    @np.errstate(over="ignore", invalid="ignore")
    def _next_model(self, model: GlobalModel) -> Arrays:
        weights, f = self._checked_weights()
        clients = sorted(self.accepted)
        buffers = [self._trained[client].buffers for client in clients]

        # Free each update after copying it. np.stack would double the memory.
        first = self._trained[clients[0]].update
        updates = np.empty((len(clients), len(first)), first.dtype)
        for row, client in zip(updates, clients, strict=True):
            row[:] = self._trained.pop(client).update

        context = Context(
            f=f,
            generator=self._rng,
            devices=tuple(clients),
            previous=self._previous,
            weights=weights if self.is_weighted else None,
            load_tensors=model.tensors,
        )
        aggregate = self.aggregation(updates, context)
        arrays = model.updated(aggregate, buffers, weights)
        if self.aggregation.uses_previous:
            self._previous = aggregate
        return arrays

    def _weights(self) -> tuple[NDArray[np.int64], int]:
        """The weights of the accepted replies, and the weight that may be Byzantine."""
        weighting = self._weighting()
        return weighting.weights_of(sorted(self.accepted)), weighting.byzantine_weight(
            self._rejected
        )

    def _weighting(self) -> Weighting:
        if not self.is_weighted:
            return Weighting.from_counts(dict.fromkeys(self.sampled, 1), self.f)

        reported = {
            client: self._reported[client] for client in self.sampled if client in self._reported
        }
        f = self.f
        # A rejected client that reported no count has no weight, but still counts toward f.
        if f >= 1 and not self._certified:
            rejected_without_count = self._rejected - reported.keys()
            f = max(f - len(rejected_without_count), 0)
        return Weighting.from_counts(
            reported, f, certified=self._certified, cap=self.cap, noun=self.noun
        )


def common_metrics(
    reports: Sequence[Metrics], weights: NDArray[np.int64], f: int
) -> dict[int, Metrics]:
    """Reduce the clients' reports to the metrics that all honest clients report.

    Let W be the total weight. A metric is *common* if the clients that report it have more than
    half of W, and at least W − f. Only finite values count, and lists of different lengths count as
    different metrics.

    Args:
        reports: The metrics of each of n clients.
        weights: The weight of each client, shape (n,).
        f: The total weight that may be Byzantine.

    Returns:
        A mapping from the index of each report that has all common metrics to those metrics.
    """
    signatures = [_signatures(report) for report in reports]
    votes: Counter[_MetricSignature] = Counter()
    for report_signatures, weight in zip(signatures, weights.tolist(), strict=True):
        for signature in report_signatures:
            votes[signature] += weight

    total = int(weights.sum())
    required = max(total - f, total // 2 + 1)
    common = sorted(signature for signature, weight in votes.items() if weight >= required)

    return {
        index: {name: report[name] for name, _ in common}
        for index, report in enumerate(reports)
        if signatures[index].issuperset(common)
    }


def _signatures(report: Metrics) -> set[_MetricSignature]:
    """The name and length of each finite metric; a scalar has length None."""
    signatures = set()
    for name, value in report.items():
        if np.isfinite(np.asarray(value, np.float64)).all():
            length = len(value) if isinstance(value, list) else None
            signatures.add((name, length))
    return signatures


def read_array(name: str, sent: Any) -> NDArray[Any]:
    """Read a `flwr.app.Array` without copying it; raises MessageError if it is malformed.

    `numpy.load` would first allocate whatever size the header claims.
    """
    subject = f"array {brief(name)}"
    if sent.stype != "numpy.ndarray":
        message = f"{subject} is serialized as {brief(sent.stype)}, expected 'numpy.ndarray'"
        raise MessageError(message, code="wrong-type")

    file = BytesIO(sent.data)
    try:
        version = npy.read_magic(file)
        if version != (1, 0):
            raise ValueError(f"version {version}, expected (1, 0)")
        shape, is_fortran, dtype = npy.read_array_header_1_0(file)
        if (
            dtype.kind not in _FLOAT_KINDS + _INTEGER_KINDS
        ):  # an object array would read bytes as pointers
            raise ValueError(f"dtype {dtype} is not numeric")

        header_size = file.tell()
        size = len(sent.data) - header_size
        if size != prod(shape) * dtype.itemsize:
            raise ValueError(f"shape {reprlib.repr(shape)} does not match {size} bytes of data")
        return np.ndarray(
            shape, dtype, buffer=sent.data, offset=header_size, order="F" if is_fortran else "C"
        )
    except Exception as error:  # the header is parsed as Python, which can fail in many ways
        raise MessageError(f"{subject} is not a valid .npy file: {brief(str(error))}") from error


def check_buffers(buffers: str) -> None:
    """Raise ConfigError unless the argument `buffers` is a regular expression."""
    try:
        re.compile(buffers)
    except (re.error, TypeError) as error:
        raise invalid_value_error(
            "buffers", buffers, "must be a regular expression", str(error)
        ) from error


def _check_shape_and_dtype(name: str, sent: NDArray[Any], current: NDArray[Any]) -> None:
    """Raise MessageError unless an array has the shape and the kind of dtype of the global one."""
    if sent.shape != current.shape:
        message = f"array {name!r} has shape {reprlib.repr(sent.shape)}, expected {current.shape}"
        raise MessageError(message, code="wrong-size")
    allowed_kinds = _FLOAT_KINDS if current.dtype.kind in _FLOAT_KINDS else _INTEGER_KINDS
    if sent.dtype.kind not in allowed_kinds:
        message = f"array {name!r} has dtype {brief(str(sent.dtype))}, expected {current.dtype}"
        raise MessageError(message, code="wrong-type")
