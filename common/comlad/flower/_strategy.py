"""The strategy: FedAvg of Flower's message API, with a robust rule in place of the average."""

import logging
from collections.abc import Iterable, Mapping
from typing import Any, Literal, TypeVar

from flwr.app import Array, ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict
from flwr.serverapp import Grid
from flwr.serverapp.strategy import FedAvg
from numpy.random import Generator

from comlad.aggregation import Aggregation, Aggregator, tolerated_count
from comlad.config import require
from comlad.errors import ConfigError, MessageError
from comlad.fedavg import BUFFERS, GlobalModel, RobustAveraging, check_buffers, quoted
from comlad.flower._npy import read_array

# Below Flower's own logger, so that the lines appear among those of Flower.
logger = logging.getLogger("flwr.comlad")

# The search for the fewest nodes that a rule works for ends here.
_MOST_NODES = 10_000

Record = TypeVar("Record")


class RobustStrategy(FedAvg):  # type: ignore[misc]  # flwr is not installed where types are checked
    """FedAvg with one of comlad's rules in place of the average.

        RobustStrategy("krum", f=2)
        RobustStrategy({"kind": "trimmed-mean", "before": [{"kind": "nnm"}]}, f=0.2)

    The rule is applied to updates, a node's parameters minus the global ones, and the aggregate is
    added to the global model. Buffers, such as a BatchNorm's running variances, are kept from the
    rule and get the median.

    A malformed reply is rejected with a warning that names the node, counts as one of the f, and
    the round goes on without it. A round whose replies are too few leaves the model as it is.

    Metrics are averaged without the f highest and the f lowest values of each; with weights,
    without the samples that may be Byzantine at each end.

    Args:
        aggregator: The rule's kind, its table as in an experiment file, or the rule itself.
        f: How many of the nodes asked in a round may be Byzantine: a number, or a share. With
            weights a share is one of their samples, and a number covers the largest nodes.
        weights: "samples": a node counts as many times as it has samples, by the first number that
            it states; None: all count once.
        samples: The certified number of samples by node id. A node that states more gets this
            weight, other nodes are rejected, and a share f is one of all these samples.
        cap: The largest share of the weight that one node gets, whatever it states.
        buffers: A regular expression that is found in the names of arrays which are statistics and
            no parameters; default: running means and variances.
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
        samples: Mapping[int, int] | None = None,
        cap: float | None = None,
        buffers: str = BUFFERS,
        quorum: int | None = None,
        rng: Generator | int | None = None,
        **options: Any,
    ) -> None:
        require(weights in (None, "samples"), "weights", weights, 'must be "samples" or None')
        check_buffers(buffers)
        self.aggregation = Aggregation.of(aggregator)
        self.f, self.weights, self.samples, self.buffers = f, weights, samples, buffers
        # One for each phase, since nodes evaluate on other numbers of samples.
        self._training, self._evaluation = (
            RobustAveraging(
                self.aggregation,
                f,
                self._warn,
                "node",
                is_weighted=weights is not None,
                certified=samples,
                cap=cap,
                quorum=quorum,
                rng=rng,
            )
            for _ in range(2)
        )
        if (nodes := options.get("min_train_nodes")) is None:
            enough = (n for n in range(1, _MOST_NODES) if self._shortfall(n) is None)
            nodes = next(enough, _MOST_NODES)
            options["min_train_nodes"] = max(nodes, 2)
        if (reason := self._shortfall(nodes)) is not None:
            raise ConfigError(reason, key="f", code="too-few-replies")
        super().__init__(**options)
        self._own_metrics = {
            self._training: options.get("train_metrics_aggr_fn"),
            self._evaluation: options.get("evaluate_metrics_aggr_fn"),
        }
        self._model: GlobalModel | None = None
        self._round = 0  # for log lines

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
        named = {name: array.numpy() for name, array in arrays.items()}
        self._model = GlobalModel(named, self.buffers)
        messages = list(super().configure_train(server_round, arrays, config, grid))
        self._training.start([message.metadata.dst_node_id for message in messages])
        return messages

    def configure_evaluate(
        self, server_round: int, arrays: ArrayRecord, config: ConfigRecord, grid: Grid
    ) -> Iterable[Message]:
        messages = list(super().configure_evaluate(server_round, arrays, config, grid))
        self._evaluation.start([message.metadata.dst_node_id for message in messages])
        return messages

    def aggregate_train(
        self, server_round: int, replies: Iterable[Message]
    ) -> tuple[ArrayRecord | None, MetricRecord | None]:
        """The next model, or None if it does not change, and the metrics."""
        if self._model is None or not self._training.asked:
            return None, None
        self._check_replies(self._training, server_round, replies, self._model)
        arrays = self._training.next_model(self._model)
        record = arrays and ArrayRecord({name: Array(array) for name, array in arrays.items()})
        return record, self._average_metrics(self._training)

    def aggregate_evaluate(
        self, server_round: int, replies: Iterable[Message]
    ) -> MetricRecord | None:
        if not self._evaluation.asked:
            return None
        self._check_replies(self._evaluation, server_round, replies)
        return self._average_metrics(self._evaluation)

    def _check_replies(
        self,
        averaging: RobustAveraging,
        server_round: int,
        replies: Iterable[Message],
        model: GlobalModel | None = None,
    ) -> None:
        """Accept or reject each reply; with a model, a reply must have arrays like it."""
        self._round = server_round
        for reply in replies:
            node = reply.metadata.src_node_id
            if reply.has_error():  # also that of a node that was lost
                self._warn(f"node {node} failed: {quoted(str(reply.error.reason))}")
                continue
            try:
                self._accept(averaging, node, reply.content, model)
            except MessageError as error:
                averaging.reject(node, error)
        counts = server_round, len(averaging.accepted), len(averaging.asked)
        logger.info("round %d: %d of %d replies accepted", *counts)

    def _accept(
        self, averaging: RobustAveraging, node: int, content: RecordDict, model: GlobalModel | None
    ) -> None:
        metrics, trained = dict(_only(content.metric_records, "MetricRecord")), None
        stated = metrics.pop(self.weighted_by_key, None)
        if self.samples and model is None:  # no number of test samples is certified
            stated = self.samples.get(node)
        if self.weights is not None:
            averaging.state_samples(node, stated, f"metric {self.weighted_by_key!r}")
        if model is not None:
            arrays = _only(content.array_records, "ArrayRecord")
            trained = model.read({name: read_array(name, sent) for name, sent in arrays.items()})
        averaging.accept(node, metrics, trained)

    def _average_metrics(self, averaging: RobustAveraging) -> MetricRecord | None:
        if (average := self._own_metrics[averaging]) is None:
            averages = averaging.average_metrics()
            return None if averages is None else MetricRecord(averages)
        key = self.weighted_by_key
        records = [
            RecordDict({"metrics": MetricRecord({**metrics, key: weight})})
            for metrics, weight in averaging.common_metrics()
        ]
        return average(records, key) if records else None

    def _warn(self, text: str) -> None:
        logger.warning("round %d: %s", self._round, text)

    def _shortfall(self, n: int) -> str | None:
        """The reason why a round with n nodes is too small; None if it is large enough."""
        if self.weights is not None and self.f < 1:
            return None  # a fraction of the samples does not limit the number of nodes
        f = tolerated_count(self.f, n)
        if 2 * f >= n or (f == 0 and self.f > 0):
            return f"{n} nodes are too few for f = {self.f}; increase min_train_nodes"
        return self.aggregation.shortfall(n, f)


def _only(records: Mapping[str, Record], kind: str) -> Record:
    if len(records) != 1:
        raise MessageError(f"it has {len(records)} records of type {kind}: must be one")
    return next(iter(records.values()))
