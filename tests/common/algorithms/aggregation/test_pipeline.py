import math
from dataclasses import dataclass, field
from typing import Any

import numpy as np
import pytest
from numpy.typing import NDArray
from support.expected_errors import raises
from support.rule_samples import apply, random_vectors
from support.samples import context, fresh_rng, name_of

from comlad.algorithms.aggregation import (
    AGGREGATORS,
    Aggregation,
    AggregatorCapabilities,
    Clipping,
    ColumnReducer,
    Context,
    Mean,
    NearestNeighborMixing,
    TrimmedMean,
    aggregate,
)
from comlad.algorithms.aggregation._coordinate_wise import Median
from comlad.algorithms.aggregation._krum import Krum
from comlad.algorithms.aggregation._preaggregators import Bucketing
from comlad.algorithms.aggregation._reweighting import CenteredClipping

NNM = NearestNeighborMixing()


class TestAggregate:
    """Rules used as a library."""

    @pytest.mark.parametrize(
        "table",
        [{"kind": "krum"}, {"kind": "monna", "trusted": 1}, {"kind": "centered-clipping"}],
        ids=name_of,
    )
    @pytest.mark.filterwarnings("ignore:.*withstands only")
    def test_equals_the_aggregator_in_a_run(self, table: dict[str, Any]) -> None:
        vectors = random_vectors()

        result = aggregate(vectors, table, f=2, rng=0)

        assert result.tobytes() == apply(AGGREGATORS.read(table), vectors, 2).tobytes()

    def test_takes_an_aggregator_its_kind_or_its_table(self) -> None:
        vectors = random_vectors()
        chain = Aggregation(TrimmedMean(0.2), (NNM,))
        table = {"kind": "trimmed-mean", "trim": 0.2, "before": [{"kind": "nnm"}]}

        assert (aggregate(vectors, Krum(), 2) == aggregate(vectors, "krum", 2)).all()
        assert (aggregate(vectors, chain, 2) == aggregate(vectors, table, 2)).all()

    def test_takes_lists_and_float32(self) -> None:
        rows = [[1, 2], [3, 4], [5, 9]]

        for vectors in (rows, np.array(rows, np.float32), [np.array(row) for row in rows]):
            result = aggregate(vectors, "median", f=1)
            assert result.tolist() == [3, 4]
            assert result.dtype == np.float64

    def test_draws_anew_in_every_call_unless_given_a_seed(self) -> None:
        vectors = random_vectors(10)
        rule = {"kind": "krum", "before": [{"kind": "bucketing"}]}

        assert len({aggregate(vectors, rule, f=1).tobytes() for _ in range(20)}) > 1
        assert len({aggregate(vectors, rule, f=1, rng=3).tobytes() for _ in range(3)}) == 1

    def test_starts_centered_clipping_at_the_previous_aggregate(self) -> None:
        vectors = random_vectors()
        rule = CenteredClipping(radius=0.1, iterations=1)

        result = aggregate(vectors, rule, f=2, previous=[100] * 5)

        assert np.linalg.norm(result - 100) <= 0.1

    def test_leaves_out_vectors_that_are_not_finite(self) -> None:
        vectors = [[1.0], [math.nan], [2.0], [math.inf], [3.0]]

        assert aggregate(vectors, "mean", f=2).tolist() == [2]

    @pytest.mark.parametrize(
        ("vectors", "rule", "f", "code", "key"),
        [
            (np.ones((12, 3)), "trimmed-mean", 7, "too-few-replies", ""),
            (np.ones((12, 3)), Median(), 6, "too-few-replies", ""),
            (np.ones((12, 3)), "median", -1, "invalid-value", "f"),
            (np.ones((12, 3)), "median", 1.5, "invalid-value", "f"),
            (np.ones((0, 3)), "mean", 0, "too-few-replies", ""),
            (np.ones(3), "mean", 0, "invalid-value", "vectors.shape"),
            ([[1, 2], [3]], "mean", 0, "wrong-type", "vectors"),
            ([[1], [math.nan]], "mean", 0, "not-finite", "vectors"),
            (np.ones((12, 3)), "krun", 1, "unknown-name", "kind"),
            (np.ones((12, 3)), {"kind": "krum", "trim": 1}, 1, "unknown-name", "trim"),
            (np.ones((12, 3)), {"kind": "krum", "befor": []}, 1, "unknown-name", "befor"),
        ],
    )
    def test_refuses_what_a_run_refuses(
        self, vectors: Any, rule: Any, f: Any, code: Any, key: str
    ) -> None:
        with raises(code, key):
            aggregate(vectors, rule, f)

    def test_refuses_a_previous_aggregate_of_another_shape(self) -> None:
        with raises("invalid-value", "previous.shape"):
            aggregate(random_vectors(), "centered-clipping", f=2, previous=[0, 0])


def test_refuses_an_aggregate_of_another_shape() -> None:
    @dataclass(frozen=True)
    class Wrong(Mean):
        def __call__(self, vectors: NDArray[np.floating], context: Context) -> NDArray[np.float64]:
            return np.ones(len(vectors))

    with pytest.raises(ValueError, match=r"\(12,\).*\(3,\)"):
        aggregate(np.ones((12, 3)), Wrong(), f=1)


def test_applies_each_pre_aggregation_to_the_result_of_the_one_before() -> None:
    vectors = fresh_rng().normal(0, 1, (6, 4))

    result = Aggregation(TrimmedMean(1), (NNM, NNM))(vectors, context(2))

    shared = context(2)
    twice = NNM(NNM(vectors, shared), shared)
    assert result.tobytes() == TrimmedMean(1)(twice, shared).tobytes()


@pytest.mark.parametrize(
    ("chain", "n", "f", "named"),
    [
        (Aggregation(TrimmedMean(2), (NNM,)), 4, 1, "trim = 2"),
        (Aggregation(TrimmedMean(1), (NNM,)), 4, 4, "NearestNeighborMixing"),
        (Aggregation(Mean()), 0, 0, "n = 0"),
    ],
)
def test_reports_the_shortfall_of_any_component(
    chain: Aggregation, n: int, f: int, named: str
) -> None:
    assert named in (chain.shortfall(n, f) or "")
    with raises("too-few-replies"):
        chain.check(n, f)


@pytest.mark.parametrize(("n", "f"), [(9, 3), (5, 2), (2, 1)])
def test_finds_the_largest_f_that_the_vectors_support(n: int, f: int) -> None:
    assert Aggregation(Median()).largest_f(n, max_f=3, min_f=1) == f


def test_reports_a_trusted_device_whose_vector_is_not_finite() -> None:
    monna = Aggregation.of({"kind": "monna", "trusted": 1})
    devices = Context(1, fresh_rng(), (0, 1, 2))

    assert monna.matrix_shortfall(np.array([[0.0], [1], [np.nan]]), devices) is None
    assert monna.matrix_shortfall(np.array([[0.0], [np.nan], [1]]), devices) is not None


def test_refuses_an_aggregator_that_cannot_be_called() -> None:
    custom = type("Custom", (), {})

    with raises("wrong-type", "aggregator"):
        aggregate(np.ones((3, 2)), custom(), f=1)


@dataclass(frozen=True, slots=True)
class Recorder:
    """An aggregator that records its contexts and returns the first vector."""

    contexts: list[Context] = field(default_factory=list)

    def shortfall(self, n: int, f: int) -> None:
        pass

    def __call__(self, vectors: NDArray[np.floating], context: Context) -> NDArray[np.float64]:
        assert np.isfinite(vectors).all()
        self.contexts.append(context)
        first: NDArray[np.float64] = vectors[0]
        return first


def test_leaves_out_rows_that_are_not_finite_and_lowers_f() -> None:
    vectors = np.array([[np.nan, 1.0], [2, 3], [4, np.inf], [5, 6], [7, -np.inf]])
    recorder = Recorder()

    result = Aggregation(recorder)(vectors, Context(2, fresh_rng(), devices=(3, 5, 7, 8, 9)))

    assert result.tolist() == [2, 3]
    assert [(seen.f, seen.devices) for seen in recorder.contexts] == [(0, (5, 8))]


def test_keeps_a_finite_row_whose_sum_overflows() -> None:
    recorder = Recorder()

    Aggregation(recorder)(np.array([[1e308, 1e308], [1, 2], [3, 4]]), context(1))

    assert recorder.contexts[0].f == 1


def test_gives_a_coordinate_wise_aggregator_one_block_at_a_time() -> None:
    widths = []

    class Widths(Median):
        capabilities = AggregatorCapabilities(reduces_columns=True)

        def __call__(self, vectors: NDArray[np.floating], context: Context) -> NDArray[np.float64]:
            raise NotImplementedError

        def column_reducer(self, n: int, f: int) -> ColumnReducer:
            median = super().column_reducer(n, f)

            def rule(block: NDArray[np.floating]) -> NDArray[Any]:
                widths.append(block.shape[1])
                return median(block)

            return rule

    vectors = fresh_rng().standard_normal((20, 60_000), dtype=np.float32)

    Aggregation(Widths(), (NNM,))(vectors, context(2))

    assert sum(widths) == 60_000
    assert len(widths) > 1


def test_passes_device_ids_on_unless_vectors_are_merged() -> None:
    recorder = Recorder()
    vectors = fresh_rng().normal(0, 1, (6, 3))
    devices = tuple(range(6))

    Aggregation(recorder, (NNM, Clipping(1.0)))(vectors, Context(1, fresh_rng(), devices))
    Aggregation(recorder, (Bucketing(2),))(vectors, Context(1, fresh_rng(), devices))

    assert [seen.devices for seen in recorder.contexts] == [devices, None]


def test_has_the_kappa_of_its_aggregator_after_the_pre_aggregations() -> None:
    kappa = Median().kappa(10, 2)

    assert Aggregation(Median(), (NNM,)).kappa(10, 2) == pytest.approx(2 * (1 + kappa))
    assert Aggregation(Median(), (NNM, NNM)).kappa(10, 2) == pytest.approx(2 * (3 + 2 * kappa))


@pytest.mark.parametrize(
    "chain",
    [
        Aggregation(Mean()),
        Aggregation(Mean(), (NNM,)),
        Aggregation(Median(), (Clipping(1.0), NNM)),
        Aggregation(Median(), (Bucketing(2),)),
    ],
)
def test_has_no_kappa_if_a_part_has_none(chain: Aggregation) -> None:
    assert math.isinf(chain.kappa(10, 2))
    assert math.isinf(chain.kappa(10, 0))
