"""Collect and aggregate the replies of a framework's clients, round by round."""

import reprlib
from collections.abc import Callable, Collection, Mapping
from typing import Any

import numpy as np
from numpy.random import Generator
from numpy.typing import NDArray

from comlad.aggregation import (
    SAMPLE_COUNT,
    Aggregation,
    Context,
    Metrics,
    Weighting,
    check_tolerance,
    common_metrics,
    is_sample_count,
    tolerated_count,
    trimmed_averages,
)
from comlad.config import require
from comlad.errors import ConfigError, MessageError
from comlad.fedavg._model import GlobalModel, Skipped, Trained


class RobustAveraging:
    """The replies of one round, and the aggregation of their models and metrics.

    Call `start`, then `accept` or `reject` for each reply, then `next_model` and `average_metrics`.
    With weights, call `record_sample_count` before `accept`. Replies may arrive in any order.

    Args:
        f: The number or fraction of the sampled clients that may be Byzantine. With weights, a
            fraction refers to the samples of all sampled and all certified clients.
        noun: The framework's word for a client.
        is_weighted: True if replies are weighted by their sample counts.
        certified: The maximum sample count of each client; unlisted clients are rejected.
        cap: The maximum fraction of the weight for one client.
        quorum: The minimum number of accepted replies (default: a majority of the sampled clients).

    Raises:
        ConfigError: An argument is invalid, or the aggregator does not support weights.
    """

    def __init__(
        self,
        aggregation: Aggregation,
        f: int | float,
        warn: Callable[[str], None],
        noun: str,
        *,
        is_weighted: bool = False,
        certified: Mapping[Any, int] | None = None,
        cap: float | None = None,
        quorum: int | None = None,
        rng: Generator | int | None = None,
    ) -> None:
        check_tolerance("f", f)
        require(quorum is None or quorum >= 1, "quorum", quorum, "must be at least 1")
        require(cap is None or 0 < cap <= 1, "cap", cap, "must be in (0, 1]")
        for key, value in (("samples", certified), ("cap", cap)):
            if value is not None and not is_weighted:
                raise ConfigError(f"{key} requires sample weights", key=key, code="conflict")
        for client, count in (certified or {}).items():
            hint = f"check the entry for {client!r}"
            require(is_sample_count(count), "samples", count, f"must be {SAMPLE_COUNT}", hint)
        self._aggregation, self._f, self._warn, self._noun = aggregation, f, warn, noun
        self._is_weighted, self._cap, self._quorum = is_weighted, cap, quorum
        self._certified = {client: int(count) for client, count in (certified or {}).items()}
        self._rng = np.random.default_rng(rng)
        self._reported: dict[Any, int] = {}  # the first count that each client reported
        self._warnings: list[str] = []  # the previous round's warnings about weights
        self._previous: NDArray[np.float64] | None = None  # the previous aggregate
        self.start(())
        if is_weighted:
            aggregation.check_weighted()
            self._weighting().check(aggregation, "f")

    def start(self, sampled: Collection[Any]) -> None:
        """Start a round with these clients; more may be added to `sampled` later."""
        self.sampled = set(sampled)
        self.accepted: dict[Any, Metrics] = {}
        self._trained: dict[Any, Trained] = {}
        self._rejected: set[Any] = set()

    def record_sample_count(self, client: Any, count: Any, key: str) -> None:
        """Record the sample count that a client reports under `key`; only its first count is used.

        Raises:
            MessageError: The client is not certified, or the count is missing or invalid.
        """
        if self._certified and client not in self._certified:
            raise MessageError(f"the {self._noun} is not listed in `samples`", code="unexpected")
        if count is None:
            raise MessageError(f"{key}, the number of samples, is missing", key=key, code="missing")
        if not is_sample_count(count):
            found = reprlib.repr(count)
            raise MessageError(f"{key} must be {SAMPLE_COUNT}, but is {found}", key=key)
        self._reported.setdefault(client, int(count))

    def accept(self, client: Any, metrics: Metrics, trained: Trained | None = None) -> None:
        """Keep a validated reply, unless the client has already replied."""
        if client not in self.accepted and client not in self._rejected:
            self.accepted[client] = metrics
            if trained is not None:
                self._trained[client] = trained

    def reject(self, client: Any, reason: MessageError) -> None:
        """Warn about a malformed reply, and count its client as Byzantine."""
        self._warn(f"the reply of {self._noun} {client} is rejected: {reason}")
        if client not in self.accepted:  # an accepted vector must not lower f
            self._rejected.add(client)

    def next_model(self, model: GlobalModel) -> dict[str, NDArray[Any]] | None:
        """The next global model; None, after a warning, if the model must stay unchanged."""
        if isinstance(outcome := self._next_model(model), Skipped):
            self._warn(f"the model does not change: {outcome.reason}")
            return None
        return outcome

    def common_metrics(self) -> list[tuple[Metrics, int]]:
        """Each client's metrics and weight, limited to the metrics of all honest clients."""
        if sum(self._weighting().weights[client] for client in self.accepted) >= 2**63:
            return []
        weights, f = self._weights()
        reports = [self.accepted[client] for client in sorted(self.accepted)]
        return [(each, int(weights[i])) for i, each in common_metrics(reports, weights, f).items()]

    def average_metrics(self) -> dict[str, float | list[float]] | None:
        """The trimmed mean of each common metric; None if there are no reports."""
        if not (common := self.common_metrics()):
            return None
        (reports, kept), (weights, f) = zip(*common, strict=True), self._weights()
        left_out = int(weights.sum()) - sum(kept)
        return trimmed_averages(reports, np.array(kept), max(f - left_out, 0))

    def _shortfall(self) -> str | None:
        """The reason why this round cannot be aggregated; None if it can."""
        n, sampled = len(self.accepted), len(self.sampled)
        if n < (quorum := self._quorum or sampled // 2 + 1):
            return f"{n} of {sampled} replies were accepted, but the quorum is {quorum}"
        if not self._is_weighted:
            if self._f and not tolerated_count(self._f, sampled):
                return f"f = {self._f} rounds down to 0 of {sampled} {self._noun}s; increase f"
            return self._aggregation.shortfall(n, self._weights_and_f()[1])
        weighting = self._weighting()
        if (reason := weighting.shortfall(self._aggregation, "f")) is not None:
            return reason
        previous, self._warnings = self._warnings, weighting.warnings(self._aggregation)
        for warning in self._warnings:
            if warning not in previous:
                self._warn(warning)
        weights, f = self._weights()
        return self._aggregation.sample_shortfall(int(weights.sum()), f)

    def _weights_and_f(self) -> tuple[NDArray[np.int64], int]:
        """The weights of the accepted replies, and the f that the aggregator receives."""
        weights, f = self._weights()
        if self._is_weighted:
            return weights, f
        # Missing clients may be honest, so they lower f only as far as the aggregator requires.
        missing = len(self.sampled) - len(weights) - len(self._rejected)
        return weights, self._aggregation.largest_f(len(weights), f, max(f - missing, 0))

    def _next_model(self, model: GlobalModel) -> dict[str, NDArray[Any]] | Skipped:
        if (reason := self._shortfall()) is not None:
            return Skipped(reason)
        clients, aggregation = sorted(self.accepted), self._aggregation
        weights, f = self._weights_and_f()
        buffers = [self._trained[client].buffers for client in clients]
        first = self._trained[clients[0]].update
        updates = np.empty((len(clients), len(first)), first.dtype)
        for row, client in zip(updates, clients, strict=True):  # np.stack would double the memory
            row[:] = self._trained.pop(client).update
        used = weights if self._is_weighted else None
        context = Context(f, self._rng, tuple(clients), self._previous, used)
        with np.errstate(over="ignore", invalid="ignore"):
            try:
                aggregate = aggregation(updates, context)
            except ConfigError as error:  # for example, the trusted device did not reply
                return Skipped(str(error))
        outcome = model.updated(aggregate, buffers, weights)
        if aggregation.uses_previous and not isinstance(outcome, Skipped):
            self._previous = aggregate
        return outcome

    def _weights(self) -> tuple[NDArray[np.int64], int]:
        """The weights of the accepted replies, and the weight that may be Byzantine."""
        weighting = self._weighting()
        return weighting.of_devices(sorted(self.accepted)), weighting.byzantine(self._rejected)

    def _weighting(self) -> Weighting:
        if not self._is_weighted:
            return Weighting.of(dict.fromkeys(self.sampled, 1), self._f)
        reported, f = {i: self._reported[i] for i in self.sampled if i in self._reported}, self._f
        if f >= 1 and not self._certified:  # a rejected client without a count is one of the f
            f = max(f - len(self._rejected - reported.keys()), 0)
        return Weighting.of(reported, f, self._certified, self._cap, noun=self._noun)
