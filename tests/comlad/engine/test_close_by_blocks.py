"""Long vectors are aggregated without a matrix, to the same model."""

import tracemalloc
from typing import Any

import numpy as np
import pytest
from samples import fresh_rng, small

from comlad.aggregation import Aggregation, Context, Rows
from comlad.engine import Replies, close_round, initial_state, plan_round
from comlad.errors import MessageError
from comlad.experiment import Prepared
from comlad.session import Simulation, simulate

NNM = {"kind": "trimmed-mean", "before": [{"kind": "nnm"}]}


def experiment(dimension: int, **tables: Any) -> Prepared:
    problem = {"kind": "quadratic", "dimension": dimension}
    return small("rounds=2", **{"problem": problem, "compressor": None, "aggregator": NNM} | tables)


@pytest.mark.parametrize("dtype", [np.float32, np.float64])
@pytest.mark.parametrize(
    ("rule", "before", "weights"),
    [
        ("mean", [], None),
        ("trimmed-mean", [{"kind": "nnm"}], None),
        ("trimmed-mean", [{"kind": "nnm"}], [1, 3, 2, 2, 1]),
        ("median", [{"kind": "bucketing"}], None),
        ("meamed", [{"kind": "arc"}], None),
        ("phocas", [], [1, 3, 2, 2, 1]),
        ("mean-of-senders", [{"kind": "clipping", "limit": "median"}], None),
    ],
)
def test_rows_give_the_aggregate_of_their_matrix(
    rule: str, before: list[Any], weights: Any, dtype: Any
) -> None:
    matrix = fresh_rng().normal(size=(5, 110_001)).astype(dtype)
    matrix[0, ::3], matrix[1] = 0, 1e30 * matrix[1]
    matrix.flags.writeable = False
    kept = np.flatnonzero(matrix[0]).astype(np.int32)
    vectors = [(kept, matrix[0, kept]), *((None, row) for row in matrix[1:])]
    aggregation, width = Aggregation.of({"kind": rule, "before": before}), matrix.shape[1]
    context = Context(1, fresh_rng, weights=weights and np.array(weights))

    found = aggregation.by_blocks(Rows(vectors, width, matrix.dtype), context, np.empty(width))

    assert aggregation.reads_rows
    np.testing.assert_allclose(found, aggregation(matrix, context), atol=100 * np.finfo(dtype).eps)


@pytest.mark.parametrize("rule", ["trimmed-mean", "median", "meamed", "phocas", "mean"])
@pytest.mark.parametrize("spread", [0.0, 3.0])  # many distinct neighbourhoods, or few
@pytest.mark.parametrize(("n", "f"), [(2, 0), (6, 1), (13, 3), (40, 9)])
def test_mixed_rows_give_the_aggregate_of_their_matrix(
    n: int, f: int, spread: float, rule: str
) -> None:
    rng = fresh_rng(n)
    matrix = rng.normal(size=(n, 45_001)) * (1 + spread * rng.random((n, 1)))
    rows = Rows([(None, row) for row in matrix], matrix.shape[1], matrix.dtype)
    aggregation, context = Aggregation.of(NNM | {"kind": rule}), Context(f, fresh_rng)

    found = aggregation.by_blocks(rows, context, np.empty(matrix.shape[1]))

    np.testing.assert_allclose(found, aggregation(matrix, context), atol=1e-13)


@pytest.mark.parametrize(
    "tables",
    [
        {"step": {"learning_rate": 0.1, "momentum": 0.9, "nesterov": True, "weight_decay": 0.1}},
        {"step": {"kind": "adam", "learning_rate": 0.1}, "estimator": {"kind": "momentum"}},
        {"compressor": {"kind": "random-sparsification", "keep": 0.3}},
    ],
)
def test_a_run_has_the_bits_that_a_matrix_gives(
    tables: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    def run() -> list[Any]:
        rounds = list(simulate(experiment(1000, **tables)))
        return [(state.model.tobytes(), outcome) for state, outcome in rounds]

    expected = run()
    monkeypatch.setattr("comlad.engine._replies._LONG", 100)
    monkeypatch.delattr(Replies, "take_vectors")

    assert run() == expected


@pytest.mark.parametrize("rule", ["mean", "median"])  # the latter is zero everywhere
@pytest.mark.parametrize("kind", ["random-sparsification", "top-k", "round-robin"])
def test_a_sparse_step_in_recycled_memory_has_the_bits_of_a_whole_one(
    kind: str, rule: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def run() -> tuple[list[Any], list[Any]]:
        prepared = experiment(
            2000,
            compressor={"kind": kind, "keep": 10},
            estimator={"kind": "plain", "biased": True},
            aggregator={"kind": rule},
            downlink={"bits": 2},
            evaluation={"distances": 1},
        )
        simulation, exact, close = Simulation(prepared), [], []
        for _ in range(6):
            record = simulation.record(closed := simulation.run_round())
            sent = closed.state.sent
            assert sent is not None
            exact.append((closed.state.model.tobytes(), sent.model.tobytes(), sent.id))
            close += [record.update_norm, *closed.outcome.distances.values()]
        return exact, close

    exact, close = run()
    monkeypatch.setattr("comlad.engine._sparse_rule._WIDTH", 500)
    monkeypatch.setattr("comlad.process.memory.MAX_KEPT_BYTES", 8000)
    monkeypatch.delattr("comlad.engine._server.aggregate_sparse")

    assert [*run()] == [exact, pytest.approx(close)]


def test_a_round_takes_memory_for_the_new_model_only(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("comlad.aggregation._blocks.available_cores", lambda: 1)
    prepared = experiment(2**21)
    state, values = initial_state(prepared), np.ones(2**21).tobytes()
    tracemalloc.start()
    try:
        replies = Replies(prepared, plan_round(prepared, state))
        for device in replies.missing():
            replies.accept(device, values, b"")
        after, _ = close_round(state, replies)
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()

    assert (after.model < 0).all()
    assert peak < 1.75 * len(values)


def test_finds_the_last_value_of_a_long_vector_not_finite() -> None:
    prepared = experiment(2**20 + 1)
    replies = Replies(prepared, plan_round(prepared, initial_state(prepared)))

    with pytest.raises(MessageError, match=f"nan as value {2**20}: must be finite"):
        replies.accept(0, np.append(np.zeros(2**20), np.nan).tobytes(), b"")
