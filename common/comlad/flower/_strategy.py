"""The strategy: FedAvg of Flower's message API, with a robust rule in place of the average."""

import logging
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Literal, TypeVar

import numpy as np
from flwr.app import Array, ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict
from flwr.serverapp import Grid
from flwr.serverapp.strategy import FedAvg
from numpy.random import Generator
from numpy.typing import NDArray

from comlad.aggregation import Aggregation, Aggregator, Context
from comlad.config import require
from comlad.errors import ConfigError, MessageError
from comlad.flower._averages import Metrics, common_metrics, read_samples, trimmed_averages
from comlad.flower._model import GlobalModel, quoted
from comlad.rounds import largest_workable, sample_weights

# Below Flower's own logger, so that the lines appear among those of Flower.
logger = logging.getLogger("flwr.comlad")

# The search for the fewest nodes that a rule works for ends here.
_MOST_NODES = 10_000

Record = TypeVar("Record")


@dataclass(frozen=True, slots=True)
class _Report:
    """What an accepted reply says besides the arrays.

    Args:
        node: The id of the node.
        metrics: Without the number of samples.
        samples: Their claimed number; 1 if all nodes have the same weight.
    """

    node: int
    metrics: Metrics
    samples: float


@dataclass(frozen=True, slots=True)
class _Replies:
    """The replies of a round.

    Args:
        accepted: In the order of node ids.
        f: The number of accepted ones that may be Byzantine.
        missing: The number of nodes that did not reply, or with an error. They may be honest.
    """

    accepted: Sequence[_Report]
    f: int
    missing: int


class RobustStrategy(FedAvg):  # type: ignore[misc]  # flwr is not installed where types are checked
    """FedAvg with one of comlad's rules in place of the average.

        RobustStrategy("krum", f=2)
        RobustStrategy({"kind": "trimmed-mean", "before": [{"kind": "nnm"}]}, f=0.2)

    The rule is applied to updates, a node's model minus the global one, and the aggregate is added
    to the global model. Clipping, norm thresholding, centered clipping and weights depend on where
    zero is, and mean something for updates only; the other rules give the same model either way.

    A malformed reply is rejected with a warning that names the node, counts as one of the f, and
    the round goes on without it. A round whose replies are too few leaves the model as it is.

    Metrics are averaged without the f highest and the f lowest values of each.

    Args:
        aggregator: The rule's kind, its table as in an experiment file, or the rule itself.
        f: How many of the nodes asked in a round may be Byzantine: a number, or a fraction.
        weights: "samples" weights updates and metrics by the numbers of samples that nodes claim,
            relative to the median and by at most 4; None: all have the same weight.
        quorum: The fewest accepted replies of a round; default: more than half of the nodes asked.
        rng: A generator or a seed, for rules that draw; default: new random numbers.
        options: Those of `FedAvg`. `min_train_nodes` is by default the fewest nodes for which the
            rule works. A function for metrics gets those that honest nodes have in common, and
            the weight of each node under `weighted_by_key`.

    Raises:
        ConfigError: The rule or an argument is invalid, or the rule does not work for this f and
            `min_train_nodes`.
    """

    def __init__(
        self,
        aggregator: str | Mapping[str, object] | Aggregator | Aggregation,
        f: int | float,
        *,
        weights: Literal["samples"] | None = None,
        quorum: int | None = None,
        rng: Generator | int | None = None,
        **options: Any,
    ) -> None:
        is_valid = 0 <= f < 0.5 if isinstance(f, float) else f >= 0
        require(is_valid, "f", f, "must be a number of nodes, or a fraction below 0.5")
        require(weights in (None, "samples"), "weights", weights, 'must be "samples" or None')
        require(quorum is None or quorum >= 1, "quorum", quorum, "must be at least 1")
        self.aggregation = Aggregation.of(aggregator)
        self.f, self.weights, self.quorum = f, weights, quorum
        if (nodes := options.get("min_train_nodes")) is None:
            options["min_train_nodes"] = max(self._fewest_nodes(), 2)
        else:
            self._check(nodes)
        super().__init__(**options)
        self._own_metrics = {
            "train": options.get("train_metrics_aggr_fn"),
            "evaluate": options.get("evaluate_metrics_aggr_fn"),
        }
        self._rng = np.random.default_rng(rng)
        self._asked = 0  # nodes in the current round
        self._model: GlobalModel | None = None
        self._previous: NDArray[np.float64] | None = None  # aggregate

    def summary(self) -> None:
        """Log the settings, as Flower's strategies do."""
        logger.info("\t├──> Robust aggregation:")
        logger.info("\t│\t├── Rule: %s", self.aggregation)
        logger.info("\t│\t├── Byzantine nodes, f: %s", self.f)
        logger.info("\t│\t└── Weights: %s", self.weights or "equal")
        super().summary()

    def configure_train(
        self, server_round: int, arrays: ArrayRecord, config: ConfigRecord, grid: Grid
    ) -> Iterable[Message]:
        self._model = GlobalModel({name: array.numpy() for name, array in arrays.items()})
        messages = list(super().configure_train(server_round, arrays, config, grid))
        self._asked = len(messages)
        return messages

    def configure_evaluate(
        self, server_round: int, arrays: ArrayRecord, config: ConfigRecord, grid: Grid
    ) -> Iterable[Message]:
        messages = list(super().configure_evaluate(server_round, arrays, config, grid))
        self._asked = len(messages)
        return messages

    def aggregate_train(
        self, server_round: int, replies: Iterable[Message]
    ) -> tuple[ArrayRecord | None, MetricRecord | None]:
        """The next model, or None if it does not change, and the metrics."""
        model, messages = self._model, list(replies)
        if model is None or not self._asked:
            return None, None
        updates = np.empty((len(messages), model.float_count), model.dtype)
        integers = np.empty((len(messages), model.integer_count), np.int64)

        def read_arrays(row: int, content: RecordDict) -> None:
            model.read(_only(content.array_records, "ArrayRecord"), updates[row], integers[row])

        checked = self._check_replies(server_round, messages, read_arrays)
        n = len(checked.accepted)
        try:
            arrays = self._next_model(model, updates[:n], integers[:n], checked)
        except ConfigError as error:
            logger.warning("round %d: the model does not change: %s", server_round, error)
            arrays = None
        return arrays, self._average_metrics("train", checked)

    def aggregate_evaluate(
        self, server_round: int, replies: Iterable[Message]
    ) -> MetricRecord | None:
        if not self._asked:
            return None
        return self._average_metrics("evaluate", self._check_replies(server_round, replies))

    def _check_replies(
        self,
        server_round: int,
        replies: Iterable[Message],
        read_arrays: Callable[[int, RecordDict], None] = lambda row, content: None,
    ) -> _Replies:
        """Accept or reject each reply.

        Args:
            server_round: For log lines.
            replies: In any order.
            read_arrays: Checks a reply's arrays; gets its index among the accepted ones.
        """
        key = self.weighted_by_key
        accepted: list[_Report] = []
        rejected = 0
        for reply in sorted(replies, key=lambda reply: reply.metadata.src_node_id):
            node = reply.metadata.src_node_id
            if reply.has_error():  # also that of a node that was lost
                reason = quoted(str(reply.error.reason))
                logger.warning("round %d: node %d failed: %s", server_round, node, reason)
                continue
            try:
                metrics = dict(_only(reply.content.metric_records, "MetricRecord"))
                samples = read_samples(metrics, key) if self.weights == "samples" else 1
                read_arrays(len(accepted), reply.content)
            except MessageError as error:
                rejected += 1
                logger.warning(
                    "round %d: the reply of node %d is rejected: %s", server_round, node, error
                )
                continue
            metrics.pop(key, None)
            accepted.append(_Report(node, metrics, samples))
        counts = server_round, len(accepted), self._asked
        logger.info("round %d: %d of %d replies accepted", *counts)
        f = max(self._byzantine(self._asked) - rejected, 0)
        return _Replies(accepted, f, self._asked - len(accepted) - rejected)

    def _next_model(
        self,
        model: GlobalModel,
        updates: NDArray[Any],
        integers: NDArray[np.int64],
        replies: _Replies,
    ) -> ArrayRecord:
        """Aggregate the arrays of the accepted replies.

        Raises:
            ConfigError: Why the model must not change.
        """
        n, quorum = len(replies.accepted), self.quorum or self._asked // 2 + 1
        require(n >= quorum, "accepted replies", n, f"must be at least {quorum}")
        # Nodes that did not reply may be honest: they lower f only as far as the rule needs it.
        least = max(replies.f - replies.missing, 0)
        f = largest_workable(self.aggregation, n, replies.f, least)
        nodes = tuple(report.node for report in replies.accepted)
        with np.errstate(over="ignore", invalid="ignore"):
            if self.weights == "samples":
                updates *= _weights(replies.accepted).astype(updates.dtype)[:, None]
            aggregate = self.aggregation(updates, Context(f, self._rng, nodes, self._previous))
        arrays = model.updated(aggregate, integers)
        if arrays is None:
            raise ConfigError("it would not be finite")
        if self.aggregation.uses_previous:
            self._previous = aggregate
        return ArrayRecord({name: Array(array) for name, array in arrays.items()})

    def _average_metrics(
        self, phase: Literal["train", "evaluate"], replies: _Replies
    ) -> MetricRecord | None:
        accepted = replies.accepted
        common = common_metrics([report.metrics for report in accepted], replies.f)
        if not common:
            return None
        weights = _weights([accepted[index] for index in common])
        if (average := self._own_metrics[phase]) is None:
            f = max(replies.f - (len(accepted) - len(common)), 0)
            return MetricRecord(trimmed_averages([*common.values()], weights, f))
        key = self.weighted_by_key
        records = [
            RecordDict({"metrics": MetricRecord({**metrics, key: weight})})
            for metrics, weight in zip(common.values(), weights.tolist(), strict=True)
        ]
        return average(records, key)

    def _byzantine(self, n: int) -> int:
        """How many of n nodes may be Byzantine."""
        return int(self.f * n + 1e-9) if isinstance(self.f, float) else self.f

    def _check(self, n: int) -> None:
        """Raise ConfigError unless the rule protects a round of n nodes."""
        f = self._byzantine(n)
        right = f"{n} nodes are too few"
        require(2 * f < n and (f > 0 or self.f == 0), "f", self.f, right)
        self.aggregation.check(n, f)

    def _fewest_nodes(self) -> int:
        """The fewest nodes that the rule works for."""
        for n in range(1, _MOST_NODES):
            try:
                self._check(n)
            except ConfigError:
                continue
            return n
        self._check(_MOST_NODES)
        return _MOST_NODES


def _only(records: Mapping[str, Record], kind: str) -> Record:
    if len(records) != 1:
        raise MessageError(f"it has {len(records)} records of type {kind}: must be one")
    return next(iter(records.values()))


def _weights(reports: Sequence[_Report]) -> NDArray[np.float64]:
    """The weight of each node, shape (n,)."""
    samples = {row: report.samples for row, report in enumerate(reports)}
    return sample_weights(samples, range(len(reports)), np.dtype(np.float64))[:, 0]
