"""The influence of each vector on the aggregate."""

from dataclasses import dataclass
from typing import Any

import numpy as np
import pytest
from support.rule_tables import PREAGGREGATIONS, RULES, WEIGHTED
from support.samples import fresh_rng, name_of

from comlad.algorithms.aggregation import (
    Aggregation,
    Context,
    Mean,
    NearestNeighborMixing,
    TrimmedMean,
)
from comlad.algorithms.aggregation._krum import Krum
from comlad_server.training.stages.measures import measure_matrix

COORDINATE_WISE = {
    "mean-of-senders",
    "trimmed-mean",
    "median",
    "meamed",
    "phocas",
    "bulyan",
    "majority-vote",
}
CLIPPING = {"kind": "clipping", "limit": "median"}


def measure(aggregator: Any, vectors: Any, f: int = 1, **inputs: Any) -> tuple[Any, list[float]]:
    """The aggregate and the influences."""
    vectors = np.asarray(vectors, getattr(vectors, "dtype", np.float64))
    aggregation = Aggregation.of(aggregator)
    context = Context(f, fresh_rng(), devices=tuple(range(len(vectors))), reports=[], **inputs)
    aggregate = aggregation(vectors, context)
    return aggregate, list(measure_matrix(aggregation, vectors, aggregate, context).influences)


def uneven_vectors(n: int = 14, width: int = 60) -> Any:
    rng = fresh_rng(n)
    return (rng.normal(size=(n, width)) + 0.5) * rng.uniform(1, 30, (n, 1))


def check_against_least_squares(table: dict[str, Any], **inputs: Any) -> None:
    """The aggregate of independent vectors determines their coefficients, if these are numbers."""
    vectors = uneven_vectors()

    aggregate, influences = measure(table, vectors, **inputs)

    assert sum(influences) == pytest.approx(1)
    if table["kind"] not in COORDINATE_WISE:
        coefficients = np.linalg.lstsq(vectors.T, aggregate, rcond=None)[0]
        terms = np.abs(coefficients) * np.linalg.norm(vectors, axis=1)
        assert influences == pytest.approx(terms / terms.sum(), abs=1e-9)


@pytest.mark.parametrize("rule", RULES, ids=name_of)
def test_is_known_for_every_aggregator(rule: dict[str, Any]) -> None:
    signs = np.sign(uneven_vectors()).astype(np.float32)
    mostly_equal = signs[[0] * 10 + [1, 2, 3, 4]]

    check_against_least_squares(rule)
    assert sum(measure(rule, signs)[1]) == pytest.approx(1)
    assert sum(measure(rule, mostly_equal)[1]) == pytest.approx(1)


@pytest.mark.parametrize("kind", ["mean", "trimmed-mean", "multi-krum"])
def test_is_known_after_every_pre_aggregation(kind: str) -> None:
    for before in (*([stage] for stage in PREAGGREGATIONS), [CLIPPING, {"kind": "nnm"}]):
        check_against_least_squares({"kind": kind, "before": before})


@pytest.mark.parametrize("table", WEIGHTED, ids=name_of)
def test_is_known_with_sample_weights(table: dict[str, Any]) -> None:
    check_against_least_squares(table, f=14, weights=np.arange(1, 15))


def test_is_known_with_equal_sample_weights() -> None:
    check_against_least_squares({"kind": "multi-krum"}, f=14, weights=np.full(14, 7))


@pytest.mark.parametrize(
    ("aggregator", "vectors", "terms"),
    [
        ("mean", [[3, 4], [0, 0], [0, -15]], [5, 0, 15]),
        ("median", [[3, 0], [1, 4], [9, 9]], [3, 4, 0]),
        ("median", [[2], [2], [9]], [1, 1, 0]),  # equal values share their coefficient
        ("trimmed-mean", [[1], [2], [6], [1e300]], [0, 2, 6, 0]),
        ("meamed", [[1], [2], [3]], [0.5, 2, 1.5]),  # 1 and 3 are tied, so each counts half
        ("mean-of-senders", [[8, 0], [4, 0], [0, 3]], [4, 2, 3]),
        ({"kind": "median", "before": [{"kind": "nnm"}]}, [[1], [3], [100]], [1, 3, 0]),
        ({"kind": "mean", "before": [CLIPPING]}, [[1], [2], [1e200]], [1, 2, 2]),
        ({"kind": "fltrust", "trusted": 0}, [[1, 0], [1e-9, 0], [30, 40], [-1, 0]], [0, 1, 0.6, 0]),
    ],
)
def test_is_the_share_of_the_terms(aggregator: Any, vectors: Any, terms: list[float]) -> None:
    assert measure(aggregator, vectors)[1] == pytest.approx(np.divide(terms, sum(terms)))


def test_leaves_out_the_previous_aggregate() -> None:
    rule = {"kind": "centered-clipping", "radius": 1.0, "iterations": 1}

    _, influences = measure(rule, [[11], [12], [14]], previous=np.array([10.0]))

    terms = np.array([11, 12 / 2, 14 / 4])
    assert influences == pytest.approx(terms / terms.sum())


def test_is_estimated_from_all_parts_of_long_vectors() -> None:
    vectors = fresh_rng().normal(size=(3, 100_000))
    vectors[0, :50_000] += 100
    vectors[1, 75_000:] *= 3

    aggregate, influences = measure("median", vectors)

    terms = np.linalg.norm(vectors * (vectors == aggregate), axis=1)
    assert influences == pytest.approx(terms / terms.sum(), abs=0.02)


def test_is_absent_if_no_vector_contributes() -> None:
    assert measure("median", [[0], [0], [5]])[1] == []


def test_is_absent_if_the_sampled_columns_are_all_zero() -> None:
    """Zeros cannot confirm that the reported coefficients reproduce the aggregate."""
    vectors = np.zeros((3, 10**6))
    vectors[:, 5] = [1, 2, 3]  # the sample has 0.4% of the columns, and misses this one

    assert measure("mean", vectors)[1] == []


class TestCustomComponents:
    @dataclass(frozen=True)
    class First:
        coefficients: tuple[float, ...] | None

        def shortfall(self, n: int, f: int) -> None:
            return None

        def __call__(self, vectors: Any, context: Context) -> Any:
            if self.coefficients is not None:
                context.report_coefficients(self.coefficients)
            return vectors[0]

    def test_may_report_their_coefficients(self) -> None:
        assert measure(self.First((1, 0, 0)), uneven_vectors(3))[1] == [1, 0, 0]

    @pytest.mark.parametrize("coefficients", [None, (0, 1, 0), (1, 0), (np.nan, 0, 0)])
    def test_have_none_without_true_coefficients(self, coefficients: Any) -> None:
        assert measure(self.First(coefficients), uneven_vectors(3))[1] == []

    @pytest.mark.parametrize("base", [Mean, Krum, TrimmedMean])
    def test_have_none_if_they_change_an_inherited_result(self, base: Any) -> None:
        class Shifted(base):  # type: ignore[misc]
            def __call__(self, vectors: Any, context: Context) -> Any:
                return base.__call__(self, vectors, context) + vectors[3]

        assert measure(Shifted(), uneven_vectors())[1] == []

    def test_have_none_after_a_silent_preaggregator(self) -> None:
        class Reversed(NearestNeighborMixing):
            def __call__(self, vectors: Any, context: Context) -> Any:
                return vectors[::-1]

        assert measure(Aggregation(Mean(), (Reversed(),)), uneven_vectors())[1] == []
