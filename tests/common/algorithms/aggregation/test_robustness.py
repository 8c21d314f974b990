"""The robustness that aggregators claim, against Byzantine vectors far away and near by."""

import itertools
import math
from collections.abc import Iterator
from typing import Any

import numpy as np
import pytest
from numpy.typing import NDArray
from support.rule_samples import apply, random_vectors
from support.rule_tables import PREAGGREGATIONS, RULES
from support.samples import fresh_rng, name_of

from comlad.algorithms.aggregation import (
    AGGREGATORS,
    PREAGGREGATORS,
    Aggregation,
    NormThresholding,
    TrimmedMean,
)
from comlad.algorithms.aggregation._coordinate_wise import Phocas
from comlad.algorithms.aggregation._krum import MultiKrum

pytestmark = pytest.mark.central

# Rules without any robustness.
UNDEFENDED = {"mean", "mean-of-senders"}
# How far f Byzantine vectors may move a robust rule; honest ones are about 5 from their mean.
MOST_MOVED = 50.0
# Values of n and f, the hardest first.
SIZES = [(9, 4), (7, 1)]


def works_for(rule: Aggregation, n: int, f: int) -> bool:
    return rule.shortfall(n, f) is None


def claims_robustness(table: dict[str, Any], n: int, f: int) -> bool:
    """Whether f of n vectors, however far away, should not move the aggregator far."""
    rule = AGGREGATORS.read(table)
    if isinstance(rule, TrimmedMean | Phocas):
        return TrimmedMean(rule.trim).removed_count(n, f) >= f
    if isinstance(rule, NormThresholding):
        return rule.removed_count(n, f) >= f
    if isinstance(rule, MultiKrum) and (rule.select or 0) > n - f:
        return False
    return table["kind"] not in UNDEFENDED and works_for(Aggregation(rule), n, f)


def robust_rules(before: list[tuple[dict[str, Any], ...]], *sizes: tuple[int, int]) -> list[Any]:
    """Every aggregator after each of the pre-aggregators, with each (n, f) for which it has a κ."""
    cases = []
    for table, parts, (n, f) in itertools.product(RULES, before, sizes):
        chain = Aggregation(AGGREGATORS.read(table), tuple(map(PREAGGREGATORS.read, parts)))
        if works_for(chain, n, f) and math.isfinite(chain.kappa(n, f)):
            name = "-".join([*map(name_of, parts), name_of(table), f"{n}-{f}"])
            cases.append(pytest.param(chain, n, f, id=name))
    return cases


class TestBreakdown:
    """No aggregator that claims to be robust is moved far by f vectors, wherever they are."""

    @pytest.mark.parametrize(
        "table",
        [table for table in RULES if any(claims_robustness(table, *size) for size in SIZES)],
        ids=name_of,
    )
    def test_by_equal_or_random_vectors(self, table: dict[str, Any]) -> None:
        n, f = next(size for size in SIZES if claims_robustness(table, *size))
        shapes = (np.ones((f, 5)), fresh_rng(1).normal(0, 1, (f, 5)))

        for far, shape in itertools.product((1e3, 1e100), shapes):
            assert self.moved(table, random_vectors(n - f), far * shape) <= MOST_MOVED

    def moved(
        self, table: dict[str, Any], honest: NDArray[np.float64], byzantine: NDArray[np.float64]
    ) -> float:
        rule = Aggregation(AGGREGATORS.read(table))
        aggregate = apply(rule, np.vstack([honest, byzantine]), len(byzantine))
        return float(np.linalg.norm(aggregate - honest.mean(axis=0)))


class TestKappa:
    """(f, κ)-robustness (Allouah et al., AISTATS 2023, Definition 2) wherever κ is proven."""

    @pytest.mark.parametrize(("rule", "n", "f"), robust_rules([()], (7, 2)))
    def test_holds_whichever_vectors_are_honest(self, rule: Aggregation, n: int, f: int) -> None:
        choices = [list(honest) for honest in itertools.combinations(range(n), n - f)]
        kappa = rule.kappa(n, f)

        for vectors in adversarial(n, f, seeds=1):
            assert_robust(apply(rule, vectors, f), vectors[np.array(choices)], kappa)

    @pytest.mark.long
    @pytest.mark.parametrize(
        ("chain", "n", "f"), robust_rules([(table,) for table in PREAGGREGATIONS], (8, 1), (9, 3))
    )
    def test_holds_with_a_pre_aggregation(self, chain: Aggregation, n: int, f: int) -> None:
        kappa = chain.kappa(n, f)

        for vectors in adversarial(n, f, seeds=3):
            assert_robust(apply(chain, vectors, f), vectors[None, : n - f], kappa)


def adversarial(n: int, f: int, seeds: int) -> Iterator[NDArray[np.float64]]:
    """Honest vectors of several kinds, n − f, and then f Byzantine ones of several kinds."""
    for seed in range(seeds):
        rng = fresh_rng(seed)
        two_groups = np.repeat([[0.0], [1.0]], n, axis=0)[rng.permutation(2 * n)[: n - f]]
        for honest in (
            rng.normal(0, 1, (n - f, 4)),
            5 + rng.standard_t(2, (n - f, 4)),
            two_groups + rng.normal(0, 1e-3, (n - f, 4)),
            np.eye(n - f, 4),
        ):
            center = honest.mean(axis=0)
            spread = honest.std(axis=0)
            for factor in (0.5, 1.5, -3, 1e5):
                yield np.vstack([honest, np.tile(center + factor * spread, (f, 1))])
            yield np.vstack([honest, np.tile(honest[0], (f, 1))])  # mimic


def assert_robust(
    aggregate: NDArray[np.float64], choices: NDArray[np.float64], kappa: float
) -> None:
    """Whatever choice of vectors, shape (choices, n − f, Q), is the honest one."""
    centers = choices.mean(axis=1)
    variances = ((choices - centers[:, None]) ** 2).sum(axis=2).mean(axis=1)
    errors = ((aggregate - centers) ** 2).sum(axis=1)
    assert (errors <= kappa * variances * (1 + 1e-9) + 1e-18).all()
