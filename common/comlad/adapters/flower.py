"""A Flower strategy that replaces `FedAvg` with one of comlad's robust aggregators."""

import logging
from collections.abc import Iterable, Mapping
from dataclasses import replace
from typing import Any, Literal

from numpy.random import Generator

from comlad.adapters.fedavg import GlobalModel, RobustAveraging, check_buffers, read_array
from comlad.algorithms.aggregation import Aggregation, Aggregator, tolerated_count
from comlad.arrays.tensors import BUFFERS
from comlad.config.checks import install_advice, require
from comlad.errors import ConfigError, MessageError, Notice, brief, log_notice

try:
    from flwr.app import Array, ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict
    from flwr.serverapp import Grid
    from flwr.serverapp.strategy import FedAvg
except ModuleNotFoundError as error:
    message = f"{error}: comlad.adapters.flower requires Flower; {install_advice('flwr')}"
    raise ModuleNotFoundError(message, name=error.name) from error

__all__ = ["RobustStrategy"]

# A child of Flower's logger, so that these lines appear in Flower's log.
logger = logging.getLogger("flwr.comlad")

# `_min_nodes` gives up its search at this number of nodes.
_MAX_NODES = 10_000


class RobustStrategy(FedAvg):  # type: ignore[misc]  # flwr is not installed where types are checked
    """FedAvg with one of comlad's robust aggregators in place of the average.

        RobustStrategy("krum", f=2)
        RobustStrategy({"kind": "trimmed-mean", "before": [{"kind": "nnm"}]}, f=0.2)

    The aggregator receives each node's parameters minus the global ones, and its result is added to
    the global model. Buffers, such as BatchNorm's running variances, use the median instead.
    Metrics use a trimmed mean, which drops the f smallest and the f largest values. With weights,
    it drops the weight that may be Byzantine at each end.

    A malformed reply is rejected with a warning and counts toward f. A round with too few replies
    leaves the model unchanged.

    Args:
        aggregator: A kind, an [aggregator] table as a dictionary, or an aggregator object.
        f: The number or fraction of a round's nodes that may be Byzantine. With weights, a fraction
            refers to the samples, and a number assumes that the largest nodes are Byzantine.
        weights: "samples" weights each node by its latest sample count. None weights all
            nodes equally.
        samples: Certified sample counts by node ID, which limit each node's weight. Unlisted nodes
            are rejected, and a fractional f refers to the sum of these counts.
        cap: The maximum fraction of the weight for one node.
        buffers: A regular expression that matches part of each buffer's name (default: running
            means and variances).
        quorum: The minimum number of accepted replies (default: a majority of the sampled nodes).
        rng: A generator or a seed for randomized aggregators (default: unseeded).
        options: The options of `FedAvg`. `min_train_nodes` defaults to the minimum that the
            aggregator requires. A custom metrics function receives the metrics that all honest
            nodes report, with each node's weight under `weighted_by_key`.

    Raises:
        ConfigError: An argument is invalid, or `min_train_nodes` is too small for f.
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
        self.f = f
        self.weights = weights
        self.samples = samples
        self.buffers = buffers
        self._training = RobustAveraging(
            aggregation=self.aggregation,
            f=f,
            warn=self._warn,
            noun="node",
            is_weighted=weights is not None,
            certified=samples,
            cap=cap,
            quorum=quorum,
            rng=rng,
        )
        # Evaluation has the same settings but its own state, because its sample counts differ.
        self._evaluation = replace(self._training)

        nodes = options.get("min_train_nodes")
        if nodes is None:
            nodes = self._min_nodes()
            options["min_train_nodes"] = max(nodes, 2)  # at least FedAvg's own default
        reason = self._shortfall(nodes)
        if reason is not None:
            raise ConfigError(reason, key="f", code="too-few-replies")

        super().__init__(**options)
        self._custom_metrics = {
            self._training: options.get("train_metrics_aggr_fn"),
            self._evaluation: options.get("evaluate_metrics_aggr_fn"),
        }
        self._model: GlobalModel | None = None
        self._round = 0  # for log lines

    def summary(self) -> None:
        """Log the settings, as Flower's strategies do."""
        logger.info("\t├──> Robust aggregation:")
        logger.info("\t│\t├── Aggregator: %s", self.aggregation)
        logger.info("\t│\t├── Byzantine nodes, f: %s", self.f)
        logger.info("\t│\t└── Weights: %s", self.weights or "equal")
        super().summary()

    def configure_train(
        self, server_round: int, arrays: ArrayRecord, config: ConfigRecord, grid: Grid
    ) -> Iterable[Message]:
        """Sample nodes as FedAvg does, and record them and the global model."""
        named = {name: array.numpy() for name, array in arrays.items()}
        self._model = GlobalModel(named, self.buffers)
        messages = list(super().configure_train(server_round, arrays, config, grid))
        self._training.start([message.metadata.dst_node_id for message in messages])
        return messages

    def configure_evaluate(
        self, server_round: int, arrays: ArrayRecord, config: ConfigRecord, grid: Grid
    ) -> Iterable[Message]:
        """Sample nodes as FedAvg does, and record them."""
        messages = list(super().configure_evaluate(server_round, arrays, config, grid))
        self._evaluation.start([message.metadata.dst_node_id for message in messages])
        return messages

    def aggregate_train(
        self, server_round: int, replies: Iterable[Message]
    ) -> tuple[ArrayRecord | None, MetricRecord | None]:
        """Return the next model and the average metrics. The model is None if it is unchanged."""
        if self._model is None or not self._training.sampled:
            return None, None
        self._check_replies(self._training, server_round, replies, is_training=True)

        arrays = self._training.next_model(self._model)
        record = None
        if arrays is not None:
            record = ArrayRecord({name: Array(array) for name, array in arrays.items()})
        return record, self._average_metrics(self._training)

    def aggregate_evaluate(
        self, server_round: int, replies: Iterable[Message]
    ) -> MetricRecord | None:
        """The robust average of the evaluation metrics; None if there are no reports."""
        if not self._evaluation.sampled:
            return None
        self._check_replies(self._evaluation, server_round, replies, is_training=False)
        return self._average_metrics(self._evaluation)

    def _check_replies(
        self,
        averaging: RobustAveraging,
        server_round: int,
        replies: Iterable[Message],
        *,
        is_training: bool,
    ) -> None:
        """Accept or reject each reply. A node that reports an error counts as missing."""
        self._round = server_round
        for reply in replies:
            node = reply.metadata.src_node_id
            if reply.has_error():  # includes nodes that disconnected
                averaging.warn_about(node, f"it failed with {brief(str(reply.error.reason))}")
                continue
            try:
                self._accept(averaging, node, reply.content, is_training=is_training)
            except MessageError as error:
                averaging.reject(node, error)

        accepted = len(averaging.accepted)
        sampled = len(averaging.sampled)
        logger.info("round %d: %d of %d replies accepted", server_round, accepted, sampled)

    def _accept(
        self, averaging: RobustAveraging, node: int, content: RecordDict, *, is_training: bool
    ) -> None:
        """Validate a reply and pass it to `averaging`; raises MessageError if it is malformed."""
        metrics = dict(_only(content.metric_records, "MetricRecord"))

        count = metrics.pop(self.weighted_by_key, None)
        if self.samples and not is_training:
            # Test sample counts are not certified, so use the certified training count.
            count = self.samples.get(node)
        if self.weights is not None:
            averaging.record_sample_count(node, count, key=f"metric {self.weighted_by_key!r}")

        trained = None
        if is_training:
            assert self._model is not None  # checked by `aggregate_train`
            record = _only(content.array_records, "ArrayRecord")
            arrays = {name: read_array(name, sent) for name, sent in record.items()}
            trained = self._model.read(arrays)
        averaging.accept(node, metrics, trained)

    def _average_metrics(self, averaging: RobustAveraging) -> MetricRecord | None:
        """Average the common metrics with the user's function, or with the trimmed mean."""
        custom_average = self._custom_metrics[averaging]
        if custom_average is None:
            averages = averaging.average_metrics()
            return None if averages is None else MetricRecord(averages)

        key = self.weighted_by_key
        records = [
            RecordDict({"metrics": MetricRecord({**metrics, key: weight})})
            for metrics, weight in averaging.common_metrics()
        ]
        return custom_average(records, key) if records else None

    def _warn(self, notice: Notice) -> None:
        log_notice(logger, notice.with_prefix(f"round {self._round}: "))

    def _min_nodes(self) -> int:
        """Find the smallest number of nodes that tolerates f, or `_MAX_NODES` if none does."""
        for n in range(1, _MAX_NODES):
            if self._shortfall(n) is None:
                return n
        return _MAX_NODES

    def _shortfall(self, n: int) -> str | None:
        """Return a message that explains why n nodes are too few for f, or None if they suffice."""
        if self.weights is not None and self.f < 1:
            return None  # a fraction of the samples does not limit the number of nodes
        f = tolerated_count(self.f, n)
        rounds_down_to_zero = f == 0 and self.f > 0
        if 2 * f >= n or rounds_down_to_zero:
            return f"{n} nodes are too few for f = {self.f}; increase min_train_nodes"
        return self.aggregation.shortfall(n, f)


def _only[Record](records: Mapping[str, Record], kind: str) -> Record:
    """The single record of a reply; raises MessageError if there are none or several."""
    if len(records) != 1:
        raise MessageError(f"it has {len(records)} records of type {kind}, expected one")
    return next(iter(records.values()))
