"""Every form of the aggregator stage measures the same norms and influences."""

from typing import Any

import pytest
from support.samples import small, with_dense_aggregator

from comlad_cli.engines.inprocess.simulation import Simulation
from comlad_server.setup.prepared import PreparedRun

NNM = {"kind": "trimmed-mean", "before": [{"kind": "nnm"}]}
CLIPPED = {"before": [{"kind": "clipping", "limit": "median"}]}
TOP_K = {"kind": "top-k", "keep": 0.05}


def experiment(dimension: int, **tables: Any) -> PreparedRun:
    defaults = {
        "problem": {"kind": "quadratic", "dimension": dimension},
        "estimator": {"kind": "plain", "biased": True},
        "compressor": None,
        "evaluation": {"distances": 1},
    }
    return small("rounds=3", **defaults | tables)


def first_measures(prepared: PreparedRun) -> Any:
    simulation = Simulation(prepared)
    return simulation.record(simulation.run_round()).replies


@pytest.mark.parametrize(("dimension", "tolerance"), [(1000, 1e-6), (40_000, 0.05)])
@pytest.mark.parametrize(
    ("stage", "aggregator", "compressor"),
    [
        ("_BlockAggregator", NNM, None),
        ("_BlockAggregator", NNM, TOP_K),
        ("_MaskAggregator", NNM, {"kind": "round-robin", "keep": 0.3}),
        ("_SparseAggregator", {"kind": "mean", **CLIPPED}, TOP_K),
        ("_SparseAggregator", {"kind": "mean-of-senders", **CLIPPED}, TOP_K),
    ],
)
def test_equal_those_of_a_matrix(  # noqa: PLR0917
    stage: str,
    aggregator: Any,
    compressor: Any,
    dimension: int,
    tolerance: float,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("comlad_server.training.stages.aggregator_variants._MIN_LONG_WIDTH", 100)
    monkeypatch.setattr("comlad_server.training.stages.sparse._BLOCK_WIDTH", 2000)
    prepared = experiment(dimension, aggregator=aggregator, compressor=compressor)

    found = first_measures(prepared)

    expected = first_measures(with_dense_aggregator(prepared))
    assert type(prepared.method.aggregator).__name__ == stage
    assert found["norm"] == pytest.approx(expected["norm"])
    assert found["influence"] == pytest.approx(expected["influence"], abs=tolerance)


@pytest.mark.parametrize(
    "aggregator",
    [
        {"kind": "median"},
        {"kind": "krum"},
        {"kind": "geometric-median"},
        {"kind": "centered-clipping"},
        {"kind": "mean", **CLIPPED},
        NNM,
        {"kind": "trimmed-mean", "before": [{"kind": "arc"}, {"kind": "nnm"}]},
    ],
    ids=str,
)
def test_an_overflowing_norm_does_not_hide_the_influences(aggregator: Any) -> None:
    attack = {"kind": "constant", "value": 1e308}
    float64 = {"kind": "identity", "dtype": "float64"}

    found = first_measures(
        experiment(300, aggregator=aggregator, attack=attack, compressor=float64)
    )

    assert sum(found["influence"]) == pytest.approx(1)
    assert max(found["norm"]) > 1e307


def test_do_not_change_the_model(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("comlad.rounds.evaluation.EARLY_ROUNDS", 0)

    def final_model(interval: int) -> bytes:
        aggregator = {"kind": "median", "before": [{"kind": "bucketing", "size": 1}]}
        prepared = experiment(5000, aggregator=aggregator, evaluation={"distances": interval})
        simulation = Simulation(prepared)
        models = [simulation.run_round().state.model for _ in range(3)]
        return models[-1].tobytes()

    assert final_model(1) == final_model(100)
