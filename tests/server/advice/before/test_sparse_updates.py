"""A run gets a warning if its aggregator would discard updates that are mostly zero."""

import zlib
from collections import deque
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
import pytest
from numpy.typing import NDArray
from support.notices import codes
from support.simulated_rounds import simulate

from comlad.algorithms.aggregation import AGGREGATORS, Aggregation, Context
from comlad.algorithms.compression import COMPRESSORS, Draws, Identity, Payload, Qsgd
from comlad.errors import Notice
from comlad.experiment import read_experiment
from comlad_server.advice import before_run
from comlad_server.advice._before._sparse_updates import sparse_update_warnings
from comlad_server.setup import prepare

COORDINATE_WISE = ("majority-vote", "bulyan", "meamed", "median", "phocas", "trimmed-mean")
NNM = {"kind": "nnm"}
QSGD = {"kind": "qsgd", "levels": 1}
RANDOM = {"kind": "random-sparsification", "keep": 0.1}
TOP_K = {"kind": "top-k", "keep": 0.05}
DIGITS: dict[str, Any] = {
    "rounds": 30,
    "devices": {"count": 11, "tolerate": 2},
    "problem": {"kind": "softmax-regression", "data": "digits", "split": "iid"},
    "sampling": {"batch_size": 16},
    "compressor": QSGD,
    "aggregator": {"kind": "median"},
    "step": {"learning_rate": 0.5},
    "evaluation": {"every": 30},
}


@dataclass(frozen=True)
class OwnMedian:
    """A custom aggregator that declares nothing."""

    def shortfall(self, n: int, f: int) -> None:
        return None

    def __call__(self, vectors: NDArray[Any], context: Context) -> Any:
        return np.median(vectors, axis=0)


@dataclass(frozen=True)
class LayerwiseMean(OwnMedian):
    def __call__(self, vectors: NDArray[Any], context: Context) -> Any:
        return vectors.reshape(-1, 65, 10).mean(axis=0).ravel()


@dataclass(frozen=True)
class Threshold(Identity):
    """A custom compressor that declares nothing about its zeros."""

    def compress(self, vector: NDArray[Any], draws: Draws) -> Payload:
        return super().compress(vector * (np.abs(vector) > 2 * vector.std()), draws)


def warnings_of(width: int = 7510, **changes: Any) -> list[Notice]:
    """The warnings with these tables. Custom components are passed as objects."""
    tables = {key: value for key, value in changes.items() if isinstance(value, dict | list)}
    custom = {key: value for key, value in changes.items() if key not in tables}
    experiment = replace(read_experiment(DIGITS | tables), **custom)
    return list(sparse_update_warnings(experiment, width))


@pytest.fixture(autouse=True)
def _with_custom_components(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(AGGREGATORS.admitted, "OwnMedian", OwnMedian)
    monkeypatch.setitem(COMPRESSORS.admitted, "Threshold", Threshold)


@pytest.mark.parametrize("kind", sorted(set(AGGREGATORS.builtin) - {"validated-weights"}))
def test_warns_about_exactly_the_coordinate_wise_aggregators(kind: str) -> None:
    trusted = {"trusted": 0} if kind in ("fltrust", "monna") else {}

    warnings = warnings_of(aggregator={"kind": kind, **trusted})

    assert codes(warnings) == ["sparse-updates-discarded"] * (kind in COORDINATE_WISE)
    assert all(f"so {kind} discards" in warning.text for warning in warnings)


@pytest.mark.parametrize(
    ("changes", "cause"),
    [
        ({"compressor": {"kind": "qsgd", "levels": 7}}, "qsgd"),
        ({"compressor": {"kind": "qsgd", "levels": 127}, "width": 10**8}, "qsgd"),
        ({"compressor": {"kind": "terngrad"}, "estimator": {"kind": "momentum"}}, "terngrad"),
        ({"compressor": RANDOM}, "random-sparsification"),
        ({"compressor": RANDOM | {"index": "seeded"}}, "random-sparsification"),
        ({"compressor": RANDOM | {"keep": 1}, "width": 10**9}, "random-sparsification"),
        ({"compressor": [RANDOM | {"index": "common"}, QSGD]}, "qsgd"),
        ({"compressor": [RANDOM, QSGD]}, "random-sparsification and qsgd"),
        ({"compressor": TOP_K, "estimator": {"kind": "ef14"}}, "top-k"),
        ({"estimator": {"kind": "byz-vr-marina"}}, "qsgd"),
        ({"compressor": Threshold()}, "Threshold"),
    ],
)
def test_names_the_cause_and_suggests_nnm(changes: dict[str, Any], cause: str) -> None:
    (warning,) = warnings_of(aggregator={"kind": "trimmed-mean"}, **changes)

    assert f"{cause}, most values are zero" in warning.text
    assert 'add { kind = "nnm" } to aggregator.before' in warning.text
    assert not warnings_of(aggregator={"kind": "trimmed-mean", "before": [NNM]}, **changes)


@pytest.mark.parametrize(
    "aggregator",
    [
        {"kind": "median", "before": [{"kind": "bucketing"}]},
        {"kind": "median", "before": [{"kind": "arc"}]},
        {"kind": "median", "before": [{"kind": "clipping", "limit": 0.001}]},
        Aggregation(OwnMedian()),
    ],
)
def test_warns_about_other_aggregations(aggregator: Any) -> None:
    assert warnings_of(aggregator=aggregator)


@pytest.mark.parametrize(
    "changes",
    [
        {"compressor": {"kind": "identity"}},
        {"compressor": {"kind": "natural"}},
        {"compressor": {"kind": "stochastic-quantization"}},
        {"compressor": {"kind": "qsgd", "levels": 127}},
        {"compressor": {"kind": "chunk-quantization", "bits": 1}, "estimator": {"kind": "ef14"}},
        {"compressor": RANDOM | {"keep": 0.8}},
        {"compressor": RANDOM | {"index": "common"}},
        {"compressor": [RANDOM | {"index": "common"}, {"kind": "qsgd", "levels": 15}]},
        {"compressor": {"kind": "round-robin", "keep": 0.01}, "estimator": {"kind": "ef14"}},
        {"compressor": TOP_K, "estimator": {"kind": "ef21"}},
        {"estimator": {"kind": "diana"}},
        {"aggregator": {"kind": "trimmed-mean", "trim": 0}},
        {"aggregator": {"kind": "mean", "before": [{"kind": "clipping", "limit": 0.001}]}},
        {"aggregator": Aggregation(LayerwiseMean())},
    ],
)
def test_does_not_warn_if_little_is_discarded(changes: dict[str, Any]) -> None:
    assert not warnings_of(**changes)


def test_a_run_gets_the_warning() -> None:
    prepared = prepare(read_experiment(DIGITS | {"compressor": RANDOM}))

    assert codes(before_run(prepared)) == ["sparse-updates-discarded"]


def test_warns_about_training_scripts() -> None:
    tables = {key: DIGITS[key] for key in ("rounds", "devices", "compressor", "aggregator", "step")}
    problem = {"kind": "script", "initial": "initial.safetensors"}
    experiment = read_experiment(tables | {"problem": problem})

    (warning,) = sparse_update_warnings(experiment, 7510)

    assert "qsgd" in warning.text


@pytest.mark.long
@pytest.mark.parametrize("changes", [{}, {"compressor": TOP_K, "estimator": {"kind": "ef14"}}])
@pytest.mark.parametrize("before", [[], [NNM]])
def test_training_stalls_exactly_if_it_warns(changes: dict[str, Any], before: list[Any]) -> None:
    aggregator = {"kind": "median", "before": before}
    prepared = prepare(read_experiment(DIGITS | changes | {"aggregator": aggregator}))

    ((state, _),) = deque(simulate(prepared), maxlen=1)

    loss = prepared.evaluate(state.model)["loss"]
    assert loss is not None
    assert len(before_run(prepared)) == (not before)
    assert loss < 1.4 if before else loss > 2.1  # the initial loss is 2.3


def test_zlib_shrinks_the_fixed_width_codes_of_qsgd() -> None:
    rng = np.random.default_rng(0)

    payload = Qsgd(levels=7).compress(rng.laplace(size=255_000), Draws(lambda: rng))

    assert len(payload.value_bytes) == 8 + 255_000 // 2
    assert len(payload.value_bytes) > 5 * len(zlib.compress(payload.value_bytes, 1))
