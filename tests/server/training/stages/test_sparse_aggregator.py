"""Sparse vectors are aggregated without being expanded."""

import tracemalloc
from dataclasses import dataclass, replace
from typing import ClassVar

import numpy as np
import pytest
from numpy.typing import NDArray
from support.samples import (
    close_with,
    context,
    first_plan,
    fresh_rng,
    initial_state,
    kept_indices,
    small,
    sparse_payload,
    with_dense_aggregator,
)
from support.simulated_rounds import simulate

from comlad.algorithms.aggregation import (
    Aggregation,
    AggregatorCapabilities,
    Context,
    SparseAggregator,
)
from comlad.algorithms.compression import Payload
from comlad.algorithms.estimators import Plain, ServerContext, StateSize, StateVectors
from comlad_server.setup.prepared import PreparedRun
from comlad_server.training.stages import sparse

pytestmark = pytest.mark.central

Vector = NDArray[np.float64]

Q = 150_000
KEPT = 1500


def sparse_run(kind: str = "trimmed-mean", count: int = 20) -> PreparedRun:
    return small(
        f"devices.count={count}",
        problem={"kind": "quadratic", "dimension": Q},
        compressor={"kind": "random-sparsification", "keep": KEPT},
        aggregator={"kind": kind},
    )


def sparse_payloads(count: int = 20) -> dict[int, Payload]:
    """Payloads that share many coordinates."""
    return {
        device: sparse_payload(
            Q,
            np.sort(fresh_rng(device).choice(10 * KEPT, KEPT, replace=False)) * 10,
            fresh_rng(device).normal(0, 1, KEPT).astype(np.float32),
        )
        for device in range(count)
    }


@pytest.mark.parametrize("kind", ["mean", "trimmed-mean", "median"])
def test_blocks_do_not_change_the_result(kind: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sparse, "_BLOCK_VALUES", 1000)
    prepared = sparse_run(kind)
    payloads = sparse_payloads()
    plan = first_plan(prepared)
    before = initial_state(prepared)

    state, _ = close_with(prepared, plan, before, payloads)

    rule = prepared.experiment.aggregator.rule
    assert isinstance(rule, SparseAggregator)
    indices = np.concatenate([kept_indices(payload) for payload in payloads.values()])
    values = np.concatenate([payload.values for payload in payloads.values()], dtype=float)
    aggregate = rule.aggregate_sparse(indices, values, len(payloads), Q, context(1))
    expected, _ = prepared.experiment.step(before.model, aggregate, 0, {})
    assert state.model.tobytes() == expected.tobytes()
    assert kind == "median" or state.model.any()


@dataclass(frozen=True)
class Doubled(Plain):
    """A custom estimator with a server half."""

    state_size: ClassVar[StateSize] = StateSize(server=1)

    def reconstruct(
        self, decoded: Vector, state: StateVectors, context: ServerContext
    ) -> tuple[Vector, StateVectors]:
        return 2 * decoded, {"last": decoded.copy()}


@pytest.mark.long
def test_runs_the_server_half_of_a_subclass_of_plain() -> None:
    prepared = sparse_run("mean", 5)
    payloads = sparse_payloads(5)
    doubled = replace(prepared, experiment=replace(prepared.experiment, estimator=Doubled()))
    plan = first_plan(prepared)
    before = initial_state(prepared)

    state, _ = close_with(doubled, plan, before, payloads)

    expected, _ = close_with(prepared, plan, before, payloads)
    assert state.model == pytest.approx(2 * expected.model)


@dataclass(frozen=True)
class MeanAroundPrevious:
    """An aggregator for sparse vectors that uses the previous aggregate."""

    capabilities = AggregatorCapabilities(uses_previous=True, sparse=True)

    def shortfall(self, n: int, f: int) -> None:
        pass

    def __call__(self, vectors: NDArray[np.floating], context: Context) -> NDArray[np.float64]:
        assert context.previous is not None
        return np.asarray(vectors.mean(axis=0) + context.previous)

    def aggregate_sparse(
        self,
        indices: NDArray[np.int64],
        values: NDArray[np.float64],
        n: int,
        dimension: int,
        context: Context,
    ) -> NDArray[np.float64]:
        assert indices.dtype == np.int64
        assert values.dtype == np.float64
        assert context.previous is not None
        return np.asarray(np.bincount(indices, values, dimension) / n + context.previous)


def test_passes_the_same_block_of_the_previous_aggregate() -> None:
    prepared = sparse_run(count=5)
    payloads = sparse_payloads(5)
    rule = Aggregation(MeanAroundPrevious())
    prepared = replace(prepared, experiment=replace(prepared.experiment, aggregator=rule))
    before = replace(initial_state(prepared), aggregate=np.arange(float(Q)))
    as_matrix = with_dense_aggregator(prepared)

    state, _ = close_with(prepared, first_plan(prepared), before, payloads)

    expected, _ = close_with(as_matrix, first_plan(prepared), before, payloads)
    assert state.model.tobytes() == expected.model.tobytes()


@pytest.mark.parametrize(
    ("table", "kept"),
    [
        ({"kind": "mean"}, False),
        ({"kind": "centered-clipping"}, True),
        ({"kind": "mean", "before": [{"kind": "nnm"}]}, False),
    ],
)
def test_keeps_the_aggregate_only_if_the_aggregator_uses_it(
    table: dict[str, object], kept: bool
) -> None:
    *_, (state, _) = simulate(small(aggregator=table))

    assert (state.aggregate is not None) == kept


def test_needs_less_memory_than_three_models() -> None:
    prepared = sparse_run(count=5)
    payloads = sparse_payloads(5)
    plan = first_plan(prepared)
    before = initial_state(prepared)
    tracemalloc.start()
    try:
        close_with(prepared, plan, before, payloads)
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()

    assert peak < 2.9 * 8 * Q
