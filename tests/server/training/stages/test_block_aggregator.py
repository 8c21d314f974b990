"""Long vectors are aggregated in blocks of columns, with the same result as a matrix."""

import tracemalloc
from collections.abc import Sequence
from typing import Any
from unittest.mock import Mock

import numpy as np
import pytest
from support.expected_errors import raises
from support.samples import (
    FLOAT64,
    accept,
    first_plan,
    fresh_rng,
    initial_state,
    replies_to,
    small,
    with_dense_aggregator,
)
from support.simulated_rounds import simulate

from benchmarks.problems import float32_problem
from comlad.algorithms.aggregation import (
    Aggregation,
    Context,
    NearestNeighborMixing,
    Rows,
    WholeRows,
    _columns,
)
from comlad.algorithms.aggregation._preaggregators import Mixing
from comlad.errors import MessageError
from comlad.rounds.plan import ServerState
from comlad_cli.engines.inprocess.simulation import Simulation
from comlad_server.setup.prepared import PreparedRun
from comlad_server.training.round import RoundOutcome, aggregate_and_step, plan_round
from comlad_server.training.stages.vectors import DenseCollector, DenseVectors, LazyCollector

pytestmark = pytest.mark.central

NNM = {"kind": "trimmed-mean", "before": [{"kind": "nnm"}]}


def experiment(dimension: int, **tables: Any) -> PreparedRun:
    problem = {"kind": "quadratic", "dimension": dimension}
    return small(
        "rounds=2", **{"problem": problem, "compressor": FLOAT64, "aggregator": NNM} | tables
    )


@pytest.mark.parametrize(
    ("rule", "before", "weights", "dtype"),
    [
        ("mean", [], None, np.float32),
        ("trimmed-mean", [{"kind": "nnm"}], None, np.float32),
        ("trimmed-mean", [{"kind": "nnm"}], [1, 3, 2, 2, 1], np.float64),
        ("trimmed-mean", [{"kind": "arc"}, {"kind": "nnm"}], None, np.float32),
        ("trimmed-mean", [{"kind": "arc"}, {"kind": "nnm"}], [1, 1, 2, 2, 1], np.float64),
        ("median", [{"kind": "bucketing"}], None, np.float64),
        ("meamed", [{"kind": "arc"}], None, np.float32),
        ("phocas", [], [1, 3, 2, 2, 1], np.float64),
        ("mean-of-senders", [{"kind": "clipping", "limit": "median"}], None, np.float32),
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
    aggregation = Aggregation.of({"kind": rule, "before": before})
    width = matrix.shape[1]
    context = Context(1, fresh_rng, weights=weights and np.array(weights))

    found, _ = aggregation.aggregate_lazy_rows(
        Rows(vectors, width, matrix.dtype), context, np.empty(width)
    )

    assert aggregation.accepts_lazy_rows
    np.testing.assert_allclose(found, aggregation(matrix, context), atol=100 * np.finfo(dtype).eps)


@pytest.mark.parametrize("rule", ["trimmed-mean", "median", "meamed", "phocas", "mean"])
@pytest.mark.parametrize(
    ("n", "f", "spread"),
    [
        (2, 0, 0.0),
        (6, 1, 3.0),  # few distinct neighborhoods
        (13, 3, 0.0),  # many
        pytest.param(40, 9, 0.0, marks=pytest.mark.long),
        pytest.param(40, 9, 3.0, marks=pytest.mark.long),
    ],
)
def test_mixed_rows_give_the_aggregate_of_their_matrix(
    n: int, f: int, spread: float, rule: str
) -> None:
    rng = fresh_rng(n)
    matrix = rng.normal(size=(n, 45_001)) * (1 + spread * rng.random((n, 1)))
    rows = Rows([(None, row) for row in matrix], matrix.shape[1], matrix.dtype)
    aggregation = Aggregation.of(NNM | {"kind": rule})
    context = Context(f, fresh_rng)

    found, _ = aggregation.aggregate_lazy_rows(rows, context, np.empty(matrix.shape[1]))

    np.testing.assert_allclose(found, aggregation(matrix, context), atol=1e-13)


@pytest.mark.parametrize(("rule", "trim"), [("trimmed-mean", 9), ("median", 14)])
@pytest.mark.parametrize("spare", [0, -1], ids=["just enough equal rows", "one too few"])
def test_sorts_only_if_trimming_leaves_different_rows(
    rule: str, trim: int, spare: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    # With all other rows above them, trimming leaves only the equal rows if there are n − trim.
    n = 30
    equal_count = n - trim + spare
    matrix = np.arange(float(n))[:, None]
    mixing = np.eye(n)[np.maximum(np.arange(n) - equal_count + 1, 0)]
    monkeypatch.setattr(NearestNeighborMixing, "column_transform", lambda *_: Mixing(mixing))
    expected = Aggregation.of(rule)(mixing @ matrix, Context(9, fresh_rng))
    sort = Mock(wraps=_columns._sort)
    monkeypatch.setattr(_columns, "_sort", sort)
    rows = Rows([(None, row) for row in matrix], 1, matrix.dtype)

    aggregation = Aggregation.of(NNM | {"kind": rule})
    found, _ = aggregation.aggregate_lazy_rows(rows, Context(9, fresh_rng), np.empty(1))

    assert found == expected
    assert sort.called == (spare < 0)


def test_sign_flipping_needs_no_sorting(monkeypatch: pytest.MonkeyPatch) -> None:
    matrix = 3 + fresh_rng().normal(size=(30, 100))
    matrix[:9] *= -2
    rows = Rows([(None, row) for row in matrix], 100, matrix.dtype)
    monkeypatch.delattr(_columns, "_sort")

    found, _ = Aggregation.of(NNM).aggregate_lazy_rows(rows, Context(9, fresh_rng), np.empty(100))

    assert found == pytest.approx(matrix[9:].mean(axis=0))


@pytest.mark.parametrize(
    "tables",
    [
        {"step": {"learning_rate": 0.1, "momentum": 0.9, "nesterov": True, "weight_decay": 0.1}},
        {"step": {"kind": "adam", "learning_rate": 0.1}, "estimator": {"kind": "momentum"}},
        {"compressor": {"kind": "random-sparsification", "keep": 0.3}},
    ],
)
def test_a_run_is_bit_identical_to_one_with_a_matrix(
    tables: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    def run(prepared: PreparedRun) -> list[Any]:
        return [(state.model.tobytes(), outcome) for state, outcome in simulate(prepared)]

    monkeypatch.setattr("comlad_server.training.stages.aggregator_variants._MIN_LONG_WIDTH", 100)
    prepared = experiment(1000, **tables)

    assert run(prepared) == run(with_dense_aggregator(prepared))


def without_matrix_and_blocks(prepared: PreparedRun, monkeypatch: pytest.MonkeyPatch) -> Any:
    """The results of a run in which the server has a matrix, and estimators use whole vectors."""
    monkeypatch.setattr("comlad.arrays.lazy._BLOCK_VALUES", 2**30)
    return models_and_states(with_dense_aggregator(prepared))


def models_and_states(prepared: PreparedRun) -> list[Any]:
    return [(state.model.tobytes(), state.last_accepted) for state, _ in simulate(prepared)]


TOP_K = {"kind": "top-k", "keep": 0.1}
RAND_K = {"kind": "random-sparsification", "keep": 0.3}
DM21 = {"estimator": {"kind": "byz-dm21"}, "compressor": TOP_K}
STATEFUL: dict[str, dict[str, Any]] = {
    **{
        kind: {"estimator": {"kind": kind}, "compressor": TOP_K}
        for kind in ("ef21", "ef21-sgdm", "byz-dm21", "byz-vr-dm21", "ef14")
    },
    **{
        kind: {"estimator": {"kind": kind, "probability": 0.01}, "compressor": RAND_K}
        for kind in ("byz-vr-marina", "byz-dasha-page")
    },
    "momentum": {"estimator": {"kind": "momentum"}, "compressor": RAND_K},
    "diana": {"estimator": {"kind": "diana"}, "compressor": RAND_K},
    "rosdhb": {"estimator": {"kind": "rosdhb"}, "compressor": RAND_K | {"index": "common"}},
    "warm start": {"estimator": {"kind": "ef21", "start": "warm"}, "compressor": TOP_K},
    "bucketing": DM21 | {"aggregator": {"kind": "median", "before": [{"kind": "bucketing"}]}},
    "history filter": DM21 | {"aggregator": {"kind": "history-filter"}},
    "mean": DM21 | {"aggregator": {"kind": "mean"}},
}


@pytest.mark.parametrize("tables", STATEFUL.values(), ids=STATEFUL)
def test_blocks_do_not_change_the_run_of_an_estimator(
    tables: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    prepared = experiment(2**18 + 77, **tables)

    assert models_and_states(prepared) == without_matrix_and_blocks(prepared, monkeypatch)


def test_clips_long_float32_estimates_without_a_matrix() -> None:
    problem = {"kind": f"{float32_problem.__file__}:Float32Quadratic", "dimension": 2**18 + 77}
    aggregator = NNM | {"before": [{"kind": "arc"}, {"kind": "nnm"}]}
    prepared = experiment(0, problem=problem, aggregator=aggregator, **DM21)

    assert isinstance(prepared.method.aggregator.new_collector((), b""), LazyCollector)
    assert models_and_states(prepared) == models_and_states(with_dense_aggregator(prepared))


@pytest.mark.parametrize(("tables", "collector"), [(DM21, DenseCollector), ({}, LazyCollector)])
def test_clips_long_float64_vectors_in_a_matrix_only_if_they_are_estimates(
    tables: dict[str, Any], collector: type
) -> None:
    # The norms of lazy rows differ in their last bits, and float64 would keep that difference.
    prepared = experiment(2**18, aggregator=NNM | {"before": [{"kind": "arc"}]}, **tables)

    assert isinstance(prepared.method.aggregator.new_collector((), b""), collector)


@pytest.mark.parametrize("rule", ["trimmed-mean", "history-filter"])
@pytest.mark.parametrize("n", [10, 13])
def test_whole_rows_have_the_bits_of_their_matrix(rule: str, n: int) -> None:
    matrix = 3 + fresh_rng().standard_normal((n, 70_001), np.float32)
    matrix[:3] *= -2  # so that other lazy rows would not be sorted
    rows = WholeRows(list(matrix), matrix.shape[1], matrix.dtype)
    aggregation = Aggregation.of(NNM | {"kind": rule})
    context = Context(3, fresh_rng, devices=tuple(range(n)))

    found, _ = aggregation.aggregate_whole_rows(rows, context, np.empty(matrix.shape[1]))

    assert np.array_equal(found, aggregation(matrix, context))


def estimates_of(prepared: PreparedRun) -> tuple[Sequence[Any], ServerState]:
    """The server's long estimates and its new state, after replies that are all ones."""
    state = initial_state(prepared)
    replies = replies_to(prepared, plan_round(prepared.method, state))
    for device in range(5):
        accept(replies, device, np.ones(len(state.model)).tobytes(), b"")
    vectors, new_state = replies.updates.take(state, range(5))
    assert isinstance(vectors, DenseVectors)
    assert isinstance(vectors.rows, WholeRows)
    return vectors.rows.vectors, new_state


def test_spools_the_estimates_that_no_state_keeps(monkeypatch: pytest.MonkeyPatch) -> None:
    spooled = Mock(side_effect=np.copy)
    monkeypatch.setattr("comlad_server.training.replies.spooled", spooled)

    estimates, state = estimates_of(experiment(2**18, estimator={"kind": "ef21"}))
    assert estimates[0] is state.estimator_states[0]["estimate"]
    assert not spooled.called

    estimates_of(experiment(2**18, estimator={"kind": "diana"}))
    assert spooled.call_count == 5


def test_converts_an_estimate_of_a_different_type(monkeypatch: pytest.MonkeyPatch) -> None:
    def reconstruct(_: Any, decoded: Any, *__: Any) -> Any:
        estimate = decoded.astype(np.float32)
        return estimate, {"estimate": estimate}

    prepared = experiment(2**18, estimator={"kind": "ef21"})
    monkeypatch.setattr(type(prepared.method.estimator), "reconstruct", reconstruct)

    estimates, _ = estimates_of(prepared)

    assert estimates[0].dtype == np.float64


def overflowing_rounds(prepared: PreparedRun) -> list[tuple[ServerState, RoundOutcome]]:
    """Two rounds, in the second of which the estimate of device 0 overflows."""
    state = initial_state(prepared)
    rounds = []
    for _ in range(2):
        replies = replies_to(prepared, plan_round(prepared.method, state))
        for device, value in enumerate([1e308, 1.0, 2.0, 3.0, 4.0]):
            accept(replies, device, np.full(len(state.model), value).tobytes(), b"")
        tally = replies.coordinator.close()
        state, outcome = aggregate_and_step(state, replies, tally, influence_seed=1)
        rounds.append((state, outcome))
    return rounds


def test_drops_a_long_estimate_that_overflows_as_a_matrix_does() -> None:
    prepared = experiment(2**18, estimator={"kind": "ef21"})

    (first, _), (second, outcome) = overflowing_rounds(prepared)

    _, (expected, expected_outcome) = overflowing_rounds(with_dense_aggregator(prepared))
    assert outcome.skipped is None
    assert np.array_equal(second.model, expected.model)
    assert outcome.influences == pytest.approx(expected_outcome.influences)
    assert second.estimator_states[0] is first.estimator_states[0]
    assert [second.last_accepted[device].next_round for device in (0, 1)] == [1, 2]


def test_a_round_allocates_one_vector_for_each_estimate(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("comlad.algorithms.aggregation._blocks.available_cores", lambda: 1)
    prepared = experiment(2**21, estimator={"kind": "ef21"})
    state = initial_state(prepared)
    tracemalloc.start()
    try:
        replies = replies_to(prepared, plan_round(prepared.method, state))
        for device in range(5):
            accept(replies, device, np.ones(2**21).tobytes(), b"")
        aggregate_and_step(state, replies, replies.coordinator.close())
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()

    # Each of the five replies is freed when its estimate exists. A matrix would take five more.
    assert peak < 7.5 * state.model.nbytes


@pytest.mark.parametrize(
    ("kind", "rule"),
    [
        ("random-sparsification", "mean"),
        ("top-k", "mean"),
        ("random-sparsification", "median"),  # zero everywhere
        ("round-robin", "median"),
    ],
)
def test_a_sparse_step_in_recycled_memory_equals_a_dense_step(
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
        simulation = Simulation(prepared)
        exact = []
        close = []
        for _ in range(4):
            record = simulation.record(closed := simulation.run_round())
            sent = closed.state.sent
            assert sent is not None
            exact.append((closed.state.model.tobytes(), sent.model.tobytes(), sent.id))
            close += [record.update_norm, *closed.outcome.distances.values()]
        return exact, close

    exact, close = run()
    monkeypatch.setattr("comlad_server.training.stages.sparse._BLOCK_WIDTH", 500)
    monkeypatch.setattr("comlad.arrays.memory.MAX_KEPT_BYTES", 8000)
    monkeypatch.delattr("comlad_server.training.stages.aggregator.RoundAggregator._empty_aggregate")

    assert [*run()] == [exact, pytest.approx(close)]


@pytest.mark.long
def test_a_round_allocates_only_the_new_model(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("comlad.algorithms.aggregation._blocks.available_cores", lambda: 1)
    prepared = experiment(2**21)
    state = initial_state(prepared)
    values = np.ones(2**21).tobytes()
    tracemalloc.start()
    try:
        replies = replies_to(prepared, plan_round(prepared.method, state))
        for device in range(5):
            accept(replies, device, values, b"")
        after, _ = aggregate_and_step(state, replies, replies.coordinator.close())
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()

    assert (after.model < 0).all()
    assert peak < 1.75 * len(values)


def test_rejects_nan_at_the_end_of_a_long_vector() -> None:
    prepared = experiment(2**20 + 1)
    replies = replies_to(prepared, first_plan(prepared))

    with raises("not-finite", "values", MessageError) as caught:
        accept(replies, 0, np.append(np.zeros(2**20), np.nan).tobytes(), b"")

    assert str(2**20) in str(caught.value)


@pytest.mark.parametrize("sparsifier", [[], [{"kind": "round-robin", "keep": 0.3}]])
def test_compressed_replies_give_the_model_of_decoded_ones(
    sparsifier: list[Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    def run() -> tuple[bool, list[bytes]]:
        prepared = experiment(
            2000,
            compressor=[*sparsifier, {"kind": "chunk-quantization", "chunk": 16}],
            estimator={"kind": "plain", "biased": True},
            aggregator=NNM if sparsifier else {"kind": "trimmed-mean"},
            downlink={"bits": 2},
        )
        models = [state.model.tobytes() for state, _ in simulate(prepared)]
        return prepared.method.aggregator.accepts_encoded_values, models

    was_encoded, expected = run()
    monkeypatch.setattr("comlad_server.training.stages.aggregator_variants._MIN_LONG_WIDTH", 100)
    monkeypatch.setattr("comlad.arrays.memory.MAX_KEPT_BYTES", 8000)

    assert not was_encoded
    assert run() == (True, expected)


def test_rows_with_32_bit_indices_can_be_read_beyond_their_range() -> None:
    indices = np.array([2**31 - 1], np.int32)
    rows = Rows([(indices, np.ones(1))], 2**33, np.dtype(np.float64))

    assert rows[:, 2**31 - 1 : 2**31 + 1].tolist() == [[1, 0]]
    assert rows[:, 2**32 : 2**32 + 2].tolist() == [[0, 0]]


@pytest.mark.parametrize("before", [["nnm"], ["arc", "nnm"]])
def test_rows_can_have_the_bits_of_their_matrix(before: list[str]) -> None:
    matrix = fresh_rng().standard_normal((10, 70_001), np.float32)
    rows = Rows([(None, row) for row in matrix], matrix.shape[1], matrix.dtype)
    aggregation = Aggregation.of(NNM | {"before": [{"kind": kind} for kind in before]})
    context = Context(2, fresh_rng)

    out = np.empty(matrix.shape[1])
    found, _ = aggregation.aggregate_lazy_rows(rows, context, out, rounds_like_array=True)

    assert np.array_equal(found, aggregation(matrix, context))


def test_mixing_finds_the_neighbors_of_the_clipped_rows() -> None:
    # ARC turns 12 into 1, so the honest rows are equal. Unclipped, −1 would be nearer than 12.
    rows = Rows([(None, np.array([value])) for value in (12.0, 1.0, 1.0, -1.0)], 1, np.dtype(float))
    aggregation = Aggregation.of(NNM | {"before": [{"kind": "arc"}, {"kind": "nnm"}]})

    found, _ = aggregation.aggregate_lazy_rows(rows, Context(1, fresh_rng), np.empty(1))

    assert found == pytest.approx([1])


def test_rows_cannot_be_merged_before_a_second_preaggregator() -> None:
    before = [{"kind": "bucketing"}, {"kind": "nnm"}]

    assert not Aggregation.of(NNM | {"before": before}).accepts_lazy_rows
