from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

import numpy as np
import pytest
from numpy.typing import NDArray
from support.attack_samples import view_of
from support.byzfl_search import byzfl_search
from support.expected_errors import raises
from support.samples import fresh_rng
from support.spies import SharedList

from comlad.algorithms.aggregation import Aggregation, Context, Mean, TrimmedMean
from comlad.algorithms.attacks._optimal import (
    OptimalALittleIsEnough,
    OptimalInnerProductManipulation,
)

Vector = NDArray[np.float64]


@dataclass(frozen=True)
class RecordingMean:
    """The mean; records its arguments."""

    calls: list[tuple[Vector, Context]] = field(default_factory=SharedList, hash=False)

    def shortfall(self, n: int, f: int) -> None:
        pass

    def __call__(self, vectors: Vector, context: Context) -> Vector:
        self.calls.append((vectors.copy(), context))
        mean: Vector = vectors.mean(axis=0)
        return mean


class TestByzflSearch:
    @pytest.mark.parametrize(
        ("vector_for", "recorded"),
        [
            (lambda rows, x: rows.mean(axis=0) + x * rows.std(axis=0, ddof=1), 12.91985116),
            (lambda rows, x: -x * rows.mean(axis=0), -2.74877907),
        ],
    )
    def test_agrees_with_byzfl(
        self, vector_for: Callable[[Vector, float], Vector], recorded: float
    ) -> None:
        """The example in ByzFL's documentation: trimmed mean after NNM and clipping to 2, f = 1."""
        rows = np.array([[1.0, 2, 3], [4, 5, 6], [7, 8, 9]])

        def harm(x: float) -> float:
            vectors = np.vstack([rows, vector_for(rows, x)])
            mixed = []
            for vector in vectors:
                nearest = np.argsort(np.linalg.norm(vectors - vector, axis=1), kind="stable")
                mean = vectors[nearest[:3]].mean(axis=0)
                mixed.append(mean * min(1, 2 / np.linalg.norm(mean)))
            aggregate = np.sort(mixed, axis=0)[1:-1].mean(axis=0)
            return float(np.linalg.norm(aggregate - rows.mean(axis=0)))

        assert vector_for(rows, byzfl_search(harm, 20))[0] == pytest.approx(recorded, abs=1e-6)


def rows_of(count: int = 7) -> Vector:
    return fresh_rng().normal(2, 1, (count, 4))


def attacks(rule: Any, f: int, **options: Any) -> list[Any]:
    aggregation = Aggregation(rule)
    return [
        OptimalALittleIsEnough(aggregation, f, **options),
        OptimalInnerProductManipulation(aggregation, f, **options),
    ]


@pytest.mark.parametrize("which", [0, 1], ids=["opt-alie", "opt-ipm"])
class TestBoth:
    def test_the_aggregator_is_tried_on_the_honest_vectors_and_f_copies(self, which: int) -> None:
        rule = RecordingMean()
        rows = rows_of()

        attacks(rule, 2, tolerate=3)[which](view_of(rows, byzantine=(0, 3)))

        assert len(rule.calls) == 20
        for vectors, context in rule.calls:
            assert vectors[:5].tolist() == rows[[1, 2, 4, 5, 6]].tolist()
            assert vectors[5].tolist() == vectors[6].tolist()
            assert context.f == 3
            assert context.devices == tuple(range(7))

    def test_the_aggregator_has_the_same_random_draws_in_each_try(self, which: int) -> None:
        rule = RecordingMean()

        attacks(rule, 2)[which](view_of(rows_of()))

        assert len({float(context.rng.random()) for _, context in rule.calls}) == 1
        assert all(context.f == 2 for _, context in rule.calls)

    def test_no_other_factor_is_worse_for_the_aggregator(self, which: int) -> None:
        rows = rows_of()
        rule = TrimmedMean(2)
        honest = rows[2:]
        mean = honest.mean(axis=0)
        deviation = honest.std(axis=0, ddof=1)

        def harm(x: float) -> float:
            vector = mean + x * deviation if which == 0 else -x * mean
            vectors = np.vstack([honest, vector, vector])
            return float(np.linalg.norm(rule(vectors, Context(2, fresh_rng())) - mean))

        vector = attacks(rule, 2)[which](view_of(rows, byzantine=(0, 1)))

        chosen = (vector - mean)[0] / deviation[0] if which == 0 else -vector[0] / mean[0]
        assert harm(chosen) == pytest.approx(max(harm(x) for x in np.linspace(0, 50, 101)))

    def test_the_factor_has_no_bound_against_the_mean(self, which: int) -> None:
        """The factor reaches ByzFL's limit, in units of the honest norm for opt-ipm."""
        rows = rows_of()

        vector = attacks(Mean(), 2)[which](view_of(rows))

        factor = 10.0 * (2**19 - 1)
        way = rows.std(axis=0, ddof=1) if which == 0 else -rows.mean(axis=0)
        if which == 1:
            factor *= np.hypot(1, np.linalg.norm(rows.std(axis=0, ddof=1)) / np.linalg.norm(way))
        offset = rows.mean(axis=0) if which == 0 else 0
        assert vector == pytest.approx(offset + factor * way)

    def test_the_search_is_done_once_per_process(self, which: int) -> None:
        rule = RecordingMean()
        view = view_of(rows_of())
        attack = attacks(rule, 2)[which]

        assert attack(view) is attack(view)
        assert len(rule.calls) == 20

    def test_an_aggregator_that_cannot_run_is_refused(self, which: int) -> None:
        with raises("too-few-replies", "aggregator"):
            attacks(TrimmedMean(4), 2)[which].check(7)

    def test_a_byzantine_half_is_refused(self, which: int) -> None:
        with raises("invalid-value", "f"):
            attacks(Mean(), 4)[which].check(7)

    @pytest.mark.parametrize(
        "wrong", [{"f": -1}, {"f": 1, "tolerate": -1}, {"f": 1, "evaluations": 0}]
    )
    def test_invalid_numbers_are_refused(self, which: int, wrong: dict[str, int]) -> None:
        with raises("invalid-value", [*wrong][-1]):
            attacks(Mean(), **wrong)


def test_alie_has_two_directions() -> None:
    rows = rows_of()
    mean = rows.mean(axis=0)

    up = OptimalALittleIsEnough(Aggregation(Mean()), 2)(view_of(rows))
    down = OptimalALittleIsEnough(Aggregation(Mean()), 2, direction="minus")(view_of(rows))

    assert (up > mean).all()
    assert (down < mean).all()
