"""No rule prefers a direction, even on quantized updates, whose distances often tie.

A rule that breaks ties to one side moves every weight in the same direction in every round.
"""

from typing import Any

import numpy as np
import pytest
from numpy.typing import NDArray
from support.rule_tables import PREAGGREGATIONS, RULES, WEIGHTED
from support.samples import fresh_rng, name_of

import comlad
from comlad.algorithms.aggregation import Aggregation, Context, States

# Sums of multiples of 0.1 have rounding errors, which must not break the ties either.
GRIDS = {"signs": [-1, 1], "integers": [-2, -1, 0, 1, 2], "tenths": [-0.3, -0.1, 0.1, 0.3]}
CHAINS = [{"kind": "meamed", "before": [table]} for table in PREAGGREGATIONS]

pytestmark = pytest.mark.filterwarnings("ignore:.*withstands only:UserWarning")


def quantized(grid: str, n: int) -> NDArray[np.float64]:
    return fresh_rng().choice(np.array(GRIDS[grid], float), (n, 600))


def aggregate_rounds(kind: str, rounds: list[NDArray[np.float64]]) -> NDArray[np.float64]:
    states: States = {}
    aggregates = []
    for vectors in rounds:
        context = Context(
            f=2,
            generator=fresh_rng(),
            devices=tuple(range(len(vectors))),
            states=states,
            key=bytes(16),
            validation_loss=lambda candidate: float(candidate @ candidate),  # the same for −x
        )
        aggregate, states = Aggregation.of(kind).with_states(vectors, context)
        aggregates.append(aggregate)
    return np.array(aggregates)


@pytest.mark.parametrize("grid", GRIDS)
class TestNegatedVectors:
    """With the same random draws, the results are opposite. So they are on average too."""

    @pytest.mark.parametrize("n", [11, 12])
    @pytest.mark.parametrize("table", [*RULES, *CHAINS], ids=name_of)
    def test_negate_the_aggregate(self, table: dict[str, Any], n: int, grid: str) -> None:
        vectors = quantized(grid, n)

        aggregate = comlad.aggregate(vectors, table, f=2, rng=0)

        assert -comlad.aggregate(-vectors, table, f=2, rng=0) == pytest.approx(aggregate)

    @pytest.mark.parametrize("table", WEIGHTED, ids=name_of)
    def test_negate_the_weighted_aggregate(self, table: dict[str, Any], grid: str) -> None:
        vectors = quantized(grid, 30)
        arguments: dict[str, Any] = {"f": 5, "rng": 0, "weights": np.resize([3, 4, 5], 30)}

        aggregate = comlad.aggregate(vectors, table, **arguments)

        assert -comlad.aggregate(-vectors, table, **arguments) == pytest.approx(aggregate)

    @pytest.mark.parametrize("kind", ["history-filter", "validated-weights"])
    def test_negate_the_aggregates_of_a_rule_with_state(self, kind: str, grid: str) -> None:
        rounds = np.split(quantized(grid, 12), 10, axis=1)

        aggregates = aggregate_rounds(kind, rounds)

        assert -aggregate_rounds(kind, [-each for each in rounds]) == pytest.approx(aggregates)


@pytest.mark.parametrize("grid", GRIDS)
@pytest.mark.parametrize("kind", ["meamed", "phocas"])
def test_weights_split_a_tie_like_repeated_vectors(kind: str, grid: str) -> None:
    vectors = quantized(grid, 9)
    weights = np.resize([4, 5], 9)

    aggregate = comlad.aggregate(vectors, kind, f=0.2, weights=weights)

    assert aggregate == pytest.approx(comlad.aggregate(vectors.repeat(weights, 0), kind, f=0.2))


@pytest.mark.parametrize("kind", ["meamed", "phocas", "bulyan"])
def test_an_unbiased_compressor_leaves_the_weights_unbiased(kind: str) -> None:
    experiment = {
        "rounds": 60,
        "devices": {"count": 12, "tolerate": 2},
        "problem": {"kind": "quadratic", "dimension": 4000, "heterogeneity": 1.0},
        "aggregator": {"kind": kind},
        "step": {"learning_rate": 0.1},
    }

    exact = comlad.run(experiment, progress=False)
    compressed = comlad.run(experiment, {"compressor.kind": "natural"}, progress=False)

    # Breaking ties downward gives an offset of about 0.03.
    assert abs(np.mean(np.subtract(compressed.model, exact.model))) < 0.008
