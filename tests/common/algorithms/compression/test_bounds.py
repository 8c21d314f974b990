"""Unbiasedness, δ and α of the compressors, measured and compared with the papers' formulas.

Means of random errors may deviate by 4.5 standard errors: a correct compressor fails such a
test once in 150 000 times, and with these seeds never.
"""

from collections.abc import Callable
from functools import partial
from itertools import product
from math import floor, sqrt
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
from numpy.typing import NDArray
from support.samples import dense, draws, fresh_rng, name_of

from comlad.algorithms.compression import (
    COMPRESSORS,
    Compressor,
    Draws,
    Identity,
    Natural,
    Qsgd,
    StochasticQuantization,
    TernGrad,
    chain_compressors,
)

pytestmark = pytest.mark.central

Vector = NDArray[np.float64]
Q = 9
DRAWS = 2000
# The number of evenly spaced draws from 0 to 1, over which the quick tests average.
GRID = 64

RAND = {"kind": "random-sparsification", "keep": 3, "dtype": "float64"}
UNBIASED: list[list[dict[str, Any]]] = [
    [{"kind": "identity", "dtype": "float64"}],
    [{"kind": "identity", "dtype": "float16"}],
    [{"kind": "identity", "dtype": "bfloat16"}],
    [{"kind": "natural"}],
    [{"kind": "natural", "dtype": "float64"}],
    [{"kind": "qsgd", "levels": 1}],
    [{"kind": "qsgd", "levels": 2}],
    [{"kind": "qsgd", "levels": 5}],
    [RAND],
    [RAND | {"dtype": "bfloat16"}],
    [{"kind": "stochastic-quantization"}],
    [{"kind": "terngrad"}],
    [RAND, {"kind": "qsgd", "levels": 1}],
    [RAND, {"kind": "stochastic-quantization"}],
    [RAND, {"kind": "terngrad"}],
    [RAND, {"kind": "identity", "dtype": "float16"}],
]
VECTORS: dict[str, Vector] = {
    "normal": fresh_rng(1).normal(0, 100, Q),
    "few": np.array([0, 0, 3.0, 0, 0, -1.0, 0, 0, 0]),
}


def compressor_of(tables: list[dict[str, Any]]) -> Any:
    return chain_compressors([COMPRESSORS.read(table) for table in tables])


def ids(tables: list[dict[str, Any]]) -> str:
    return "+".join(map(name_of, tables))


def sent(compressor: Compressor, vector: Vector) -> NDArray[np.float64]:
    source = draws()
    return np.array([dense(compressor.compress(vector, source), len(vector)) for _ in range(DRAWS)])


@pytest.mark.long
@pytest.mark.parametrize("name", VECTORS)
@pytest.mark.parametrize("tables", UNBIASED, ids=ids)
def test_is_unbiased_with_an_error_of_at_most_delta(
    tables: list[dict[str, Any]], name: str
) -> None:
    """LAD, Definition 2: E C(g) = g and E‖C(g) − g‖² ≤ δ‖g‖²."""
    vector = VECTORS[name]
    compressor = compressor_of(tables)

    vectors = sent(compressor, vector)

    allowed = 4.5 * vectors.std(axis=0) / sqrt(DRAWS)
    rounding = 1e-6 * np.abs(vector).max()  # matters where every draw gives the same
    assert (np.abs(vectors.mean(axis=0) - vector) <= allowed + rounding).all()
    errors = ((vectors - vector) ** 2).sum(axis=1)
    bound = compressor.delta(Q) * (vector**2).sum()
    assert errors.mean() <= bound + 4.5 * errors.std() / sqrt(DRAWS) + 1e-9 * bound


def two_level_error(vector: Vector) -> float:
    return float(((max(vector) - vector) * (vector - min(vector))).sum())


def ternary_error(vector: Vector) -> float:
    magnitudes = np.abs(vector)
    return float(magnitudes.max() * magnitudes.sum() - (vector**2).sum())


def natural_error(vector: Vector) -> float:
    error = 0.0
    for value in np.abs(vector[vector != 0]):
        power = 2.0 ** floor(np.log2(value))
        error += (2 * power - value) * (value - power)
    return error


def qsgd_error(vector: Vector, levels: int) -> float:
    square = (vector**2).sum()
    ratios = levels * np.abs(vector) / sqrt(square)
    parts = ratios - np.floor(ratios)
    return float(square / levels**2 * (parts * (1 - parts)).sum())


# Each quantizer with its expected squared error, and a vector that attains its δ.
FORMULAS: dict[str, tuple[Any, Callable[[Vector], float], list[float]]] = {
    "two levels": (StochasticQuantization(), two_level_error, [-1, 0, 0, 0, 1, 0, 0]),
    "terngrad": (TernGrad(), ternary_error, [1] + [1 / (sqrt(10) + 1)] * 9),
    "natural": (Natural(), natural_error, [4 / 3] * 6),
    "qsgd, Q = 1": (Qsgd(3), partial(qsgd_error, levels=3), [5]),
    "qsgd, s = 1": (Qsgd(1), partial(qsgd_error, levels=1), [1, -1]),
    "qsgd, s < √Q/2": (Qsgd(2), partial(qsgd_error, levels=2), [1, -1] * 9),
    "qsgd, s > √Q/2": (Qsgd(2), partial(qsgd_error, levels=2), [3.0] + [1.0] * 7),  # 16 = 9 + 7
}


def equal_draws(uniform: float) -> Draws:
    """Draws whose random numbers are all the same."""
    generator: Any = partial(SimpleNamespace, random=partial(np.full, fill_value=uniform))
    return Draws(generator)


@pytest.mark.parametrize(
    ("quantizer", "vector", "rounded_down"),
    [
        (Natural(), [0, 1, 1.5], [0, 1, 1]),
        (Identity("bfloat16"), [0, 1, 1 + 2**-8], [0, 1, 1]),
        (Qsgd(1), [0, 1, 1, 1, 1], [0, 0, 0, 0, 0]),
        (TernGrad(), [0, 2, 1], [0, 2, 0]),
        (StochasticQuantization(), [0, 2, 1], [0, 2, 0]),
    ],
    ids=repr,
)
def test_rounds_up_only_if_the_draw_is_below_the_probability(
    quantizer: Any, vector: list[float], rounded_down: list[float]
) -> None:
    # The last value lies halfway between two levels. The first is a level, and must never move.
    exact = np.array(vector, float)

    sent = quantizer.compress(exact, equal_draws(0.5))

    assert sent.values.tolist() == rounded_down
    assert quantizer.could_produce(np.array([exact, exact]), sent, partial(equal_draws, 0.5), 0)
    assert quantizer.compress(exact, equal_draws(0)).values[0] == 0


@pytest.mark.parametrize(("quantizer", "formula", "worst"), FORMULAS.values(), ids=FORMULAS)
class TestErrorFormula:
    def test_agrees_with_the_measured_error_around_an_unbiased_mean(
        self, quantizer: Any, formula: Any, worst: list[float]
    ) -> None:
        vector = VECTORS["normal"]
        grid = map(equal_draws, (np.arange(GRID) + 0.5) / GRID)

        sent = np.array([quantizer.compress(vector, each).values for each in grid])

        # The grid rounds each probability to a multiple of 1/GRID.
        largest_gap = np.ptp(sent, axis=0).max()
        assert np.abs(sent.mean(axis=0) - vector).max() <= largest_gap / (2 * GRID)
        error = ((sent - vector) ** 2).sum(axis=1).mean()
        assert error == pytest.approx(formula(vector), rel=0.03)

    def test_has_delta_as_its_maximum(
        self, quantizer: Any, formula: Any, worst: list[float]
    ) -> None:
        def relative_error(vector: Vector) -> float:
            return float(formula(vector) / (vector @ vector))

        rng = fresh_rng()

        assert relative_error(np.array(worst, float)) == pytest.approx(quantizer.delta(len(worst)))
        for dimension in (1, 2, 3, 9, 40) * 10:
            magnitudes = np.abs(rng.normal(size=dimension)) ** rng.uniform(0, 4)
            vector = np.copysign(magnitudes, rng.normal(size=dimension))
            assert relative_error(vector) <= quantizer.delta(dimension) + 1e-9


@pytest.mark.parametrize(
    ("table", "delta"),
    [
        ({"kind": "random-sparsification", "keep": 30}, 7 / 3),
        ({"kind": "stochastic-quantization"}, 49.0),
        ({"kind": "qsgd", "levels": 1}, 9.0),
        ({"kind": "qsgd", "levels": 4}, 1.5),
        ({"kind": "qsgd", "levels": 10}, 0.25),
        ({"kind": "terngrad"}, 4.5),
        ({"kind": "natural"}, 0.125),
        ({"kind": "identity"}, 0.0),
        ({"kind": "identity", "dtype": "float16"}, 2.0**-22),
        ({"kind": "identity", "dtype": "bfloat16"}, 2.0**-16),
        ({"kind": "random-sparsification", "keep": 50, "dtype": "bfloat16"}, 1 + 2.0**-15),
        ({"kind": "top-k", "keep": 30}, None),
        ({"kind": "scaled-sign"}, None),
        ({"kind": "stochastic-quantization", "range": [-1.0, 1.0]}, None),
    ],
)
def test_delta_for_a_hundred_coordinates(table: dict[str, Any], delta: float | None) -> None:
    assert compressor_of([table]).delta(100) == (
        None if delta is None else pytest.approx(delta, rel=1e-9)
    )


def test_delta_of_qsgd_is_below_the_bound_of_its_paper() -> None:
    for dimension, levels in product([2, 3, 10, 100, 10_000], [1, 2, 3, 7, 100]):
        assert Qsgd(levels).delta(dimension) < min(dimension / levels**2, sqrt(dimension) / levels)


def test_two_levels_send_up_to_two_coordinates_exactly() -> None:
    assert [StochasticQuantization().delta(dimension) for dimension in (1, 2, 3)] == [0, 0, 0.5]
