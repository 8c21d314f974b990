"""The strategy with Flower's own messages, and the app of its guide in a simulation."""

import math
import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from support.document_text import code_blocks, read_page
from support.expected_errors import raises
from support.rule_tables import RULES, WEIGHTED

from comlad.algorithms.aggregation import Aggregation, NearestNeighborMixing, TrimmedMean

NOT_TESTED = "NOT TESTED: the Flower strategy. .ci/run frameworks installs Flower and tests it"
flwr_app = pytest.importorskip("flwr.app", reason=NOT_TESTED)
pytestmark = pytest.mark.flower

from flwr.app import (  # noqa: E402
    Array,
    ArrayRecord,
    ConfigRecord,
    Error,
    Message,
    MetricRecord,
    RecordDict,
)
from flwr.serverapp.strategy.strategy_utils import aggregate_metricrecords  # noqa: E402
from flwr.supercore.task_identity import TaskIdentity  # noqa: E402

from comlad.adapters.flower import RobustStrategy  # noqa: E402

PAGE = read_page("docs/guides/python-api.md").partition("\n## Flower\n")[2]
MODEL = np.array([10.0, 20.0])
Content = Callable[[int], Any]


class Nodes:
    """A `flwr.serverapp.Grid` of nodes 1, 2, …, n."""

    def __init__(self, n: int) -> None:
        self.n = n

    def get_node_ids(self) -> list[int]:
        return [*range(1, self.n + 1)]


@pytest.fixture(autouse=True)
def server(monkeypatch: pytest.MonkeyPatch) -> None:
    """Messages name the run and the node that send them."""
    for name in ("_task_id", "_run_id", "_node_id"):
        monkeypatch.setattr(TaskIdentity, name, 1)


def reply(update: Any, samples: Any = 10, **metrics: Any) -> RecordDict:
    return RecordDict(
        {
            "arrays": ArrayRecord([MODEL + update]),
            "metrics": MetricRecord({"num-examples": samples, **metrics}),
        }
    )


def train(
    strategy: RobustStrategy, n: int, content: Content, round: int = 1
) -> tuple[list[float] | None, dict[str, Any] | None]:
    """The update of the model and the metrics after a round; a node without content is missing."""
    asked = strategy.configure_train(round, ArrayRecord([MODEL]), ConfigRecord(), Nodes(n))
    contents = [(message, content(message.metadata.dst_node_id)) for message in asked]
    replies = [Message(sent, reply_to=message) for message, sent in contents if sent is not None]
    arrays, metrics = strategy.aggregate_train(round, replies)
    update = None if arrays is None else (arrays["0"].numpy() - MODEL).tolist()
    return update, None if metrics is None else dict(metrics)


@pytest.mark.parametrize(
    "aggregator",
    [
        "median",
        {"kind": "trimmed-mean", "before": [{"kind": "nnm"}]},
        TrimmedMean(),
        Aggregation(TrimmedMean(), (NearestNeighborMixing(),)),
        "krum",
        "centered-clipping",
    ],
)
def test_any_aggregator_withstands_byzantine_updates(aggregator: Any) -> None:
    strategy = RobustStrategy(aggregator, f=2, rng=0)

    update, _ = train(strategy, 10, lambda node: reply(-1e6 if node > 8 else 1.0))

    assert update == pytest.approx([1, 1], abs=0.5)


MALFORMED: dict[str, Any] = {
    r"array '0' is missing": {"arrays": ArrayRecord({"other": Array(MODEL)})},
    r"has shape (3,)": {"arrays": ArrayRecord([np.zeros(3)])},
    r"'int64'": {"arrays": ArrayRecord([np.zeros(2, int)])},
    r"infinity or NaN": {"arrays": ArrayRecord([MODEL * math.nan])},
    r"0 records of type ArrayRecord": {"arrays": None},
    r"0 records of type MetricRecord": {"metrics": None},
    r"the number of samples, is missing": {"metrics": MetricRecord({"loss": 1.0})},
    r"is -5": {"metrics": MetricRecord({"num-examples": -5})},
    r"it failed with 'out of\nmemory'": Error(0, "out of\nmemory"),
}


@pytest.mark.parametrize("reason", MALFORMED)
def test_a_malformed_reply_is_named_and_left_out(
    reason: str, caplog: pytest.LogCaptureFixture
) -> None:
    changes = MALFORMED[reason]
    records = dict(reply(0.0)) | changes if isinstance(changes, dict) else {}
    bad = RecordDict({name: record for name, record in records.items() if record is not None})
    strategy = RobustStrategy("trimmed-mean", f=1, weights="samples")

    update, _ = train(
        strategy, 5, lambda node: reply(node) if node != 3 else bad if records else changes
    )

    (warning,) = (line for line in caplog.messages if "node 3" in line)
    assert reason.replace("\n", r"\n") in warning
    # A rejected reply was the Byzantine one; after an error, one of the others may be.
    assert update == [3, 3]


def test_a_rejected_reply_counts_as_one_of_the_f() -> None:
    strategy = RobustStrategy("trimmed-mean", f=1)

    update, _ = train(strategy, 4, lambda node: reply(np.zeros(2) if node < 4 else math.nan))
    rejected, _ = train(strategy, 4, lambda node: reply([0, 3, 9, math.nan][node - 1]))

    assert update == [0, 0]
    assert rejected == [4, 4]  # the mean of three, none of which is dropped


@pytest.mark.parametrize(("quorum", "update"), [(None, None), (2, [1, 1])])
def test_too_few_replies_leave_the_model_as_it_is(
    quorum: int | None, update: Any, caplog: pytest.LogCaptureFixture
) -> None:
    strategy = RobustStrategy("median", f=1, quorum=quorum)

    assert train(strategy, 5, lambda node: reply(1.0) if node < 3 else None)[0] == update

    text = "the quorum is 3"
    assert any(text in line for line in caplog.messages) == (update is None)


@pytest.mark.parametrize("weights", [None, "samples"])
def test_if_all_agree_that_is_the_result(weights: Any) -> None:
    for table in WEIGHTED if weights else RULES + WEIGHTED:
        rule = table | {"trusted": 1} if "trusted" in table else table
        strategy = RobustStrategy(rule, f=2, weights=weights)

        update, _ = train(strategy, 11, lambda node: reply(-0.96, 20 if node > 4 else 80))

        expected = -1.0 if table["kind"] == "majority-vote" else -0.96
        assert update == pytest.approx([expected] * 2), table


@pytest.mark.parametrize("bound", [{"samples": {1: 10, 2: 20, 3: 30}}, {"cap": 0.5}])
def test_claims_of_samples_are_bounded(bound: dict[str, Any]) -> None:
    strategy = RobustStrategy("mean", f=0, weights="samples", min_train_nodes=3, **bound)

    update, metrics = train(
        strategy, 3, lambda node: reply(node, samples=[10, 20, 10**15][node - 1], loss=float(node))
    )

    assert update == pytest.approx([140 / 60] * 2)
    assert metrics == {"loss": pytest.approx(140 / 60)}


def test_averages_metrics_without_the_extremes() -> None:
    strategy = RobustStrategy("median", f=1)
    losses = [1.0, 2.0, 3.0, 4.0, 1e30]

    _, metrics = train(strategy, 5, lambda node: reply(1.0, loss=losses[node - 1]))

    assert metrics == {"loss": 3.0}


def test_own_functions_get_common_metrics_and_equal_weights() -> None:
    average = aggregate_metricrecords
    strategy = RobustStrategy("median", f=1, train_metrics_aggr_fn=average)

    def content(node: int) -> RecordDict:
        return reply(1.0, 10**15, fake=1.0) if node == 3 else reply(1.0, node, loss=float(node))

    assert train(strategy, 4, content)[1] == {"loss": pytest.approx(7 / 3)}


def test_evaluation_survives_malformed_replies(caplog: pytest.LogCaptureFixture) -> None:
    strategy = RobustStrategy("median", f=1)
    asked = strategy.configure_evaluate(1, ArrayRecord([MODEL]), ConfigRecord(), Nodes(5))
    replies = [
        Message(
            RecordDict({"metrics": MetricRecord({"accuracy": 0.5})} if index else {}),
            reply_to=message,
        )
        for index, message in enumerate(asked)
    ]

    assert strategy.aggregate_evaluate(1, replies) == {"accuracy": 0.5}
    assert any("0 records of type MetricRecord" in line for line in caplog.messages)


@pytest.mark.parametrize(
    ("aggregator", "f", "nodes"), [("krum", 2, 7), ("median", 2, 5), ("median", 0.2, 5)]
)
def test_waits_for_as_many_nodes_as_the_aggregator_needs(
    aggregator: str, f: int | float, nodes: int
) -> None:
    assert RobustStrategy(aggregator, f).min_train_nodes == nodes
    with raises("too-few-replies", "f"):
        RobustStrategy(aggregator, f, min_train_nodes=nodes - 1)


@pytest.mark.parametrize(
    ("arguments", "code", "key"),
    [
        ({"f": 0.5}, "invalid-value", "f"),
        ({"f": -1}, "invalid-value", "f"),
        ({"f": 1, "weights": "size"}, "invalid-value", "weights"),
        ({"f": 1, "cap": 0.3}, "conflict", "cap"),
        ({"f": 1, "buffers": ["4"]}, "invalid-value", "buffers"),
        ({"f": 1, "weights": "samples", "aggregator": "bulyan"}, "conflict", ""),
        ({"f": 1, "quorum": 0}, "invalid-value", "quorum"),
        ({"f": 1, "aggregator": "krumm"}, "unknown-name", "kind"),
    ],
)
def test_says_what_is_wrong(arguments: dict[str, Any], code: Any, key: str) -> None:
    with raises(code, key):
        RobustStrategy(**{"aggregator": "median", **arguments})


def test_the_page_s_app_learns_the_model(tmp_path: Path) -> None:
    exec(code_blocks(PAGE, "python")[0], {})
    code = read_page("examples/flower/app.py")
    (tmp_path / "app.py").write_text(code, "utf-8")
    simulate = (
        "from flwr.simulation import run_simulation; import app; "
        "run_simulation(app.server, app.client, num_supernodes=10)"
    )

    ended = subprocess.run(
        [sys.executable, "-c", simulate],
        cwd=tmp_path,
        env=os.environ | {"FLWR_HOME": str(tmp_path), "FLWR_TELEMETRY_ENABLED": "0"},
        capture_output=True,
        text=True,
        check=False,
    )

    assert ended.returncode == 0, ended.stderr[-2000:]
    assert "model: [1. 2. 3. 4. 5.]" in ended.stdout
    assert "is rejected: array '0' has shape (3,), expected (5,)" in ended.stderr
