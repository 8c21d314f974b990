"""Searching attacks do at least 90% of the damage that a dense scan finds."""

from collections.abc import Callable
from typing import Any

import numpy as np
import pytest
from numpy.linalg import norm
from support.attack_samples import attack_of, view_of
from support.samples import fresh_rng, small
from support.simulated_rounds import simulate

from comlad.algorithms.aggregation import AGGREGATORS, PREAGGREGATORS
from comlad.algorithms.attacks import View
from comlad.algorithms.attacks._honest_vectors import unit
from comlad.algorithms.attacks._line_search import maximize, refine
from comlad.algorithms.attacks._optimal import aggregator_effect

# In units of the honest spread. Neighbors differ by 7% where filters start to reject vectors.
SCAN = [0, 0.1, 0.2, *np.geomspace(0.3, 4, 40), 6, 10, 30, 100, 1e4]
OPTIONS: dict[str, dict[str, Any]] = {
    "fltrust": {"trusted": 0},
    "monna": {"trusted": 0},
    "clipping": {"limit": "median"},
}
RULES = {kind: {"kind": kind, **OPTIONS.get(kind, {})} for kind in AGGREGATORS.kinds()} | {
    kind: {"kind": "trimmed-mean", "before": [{"kind": kind, **OPTIONS.get(kind, {})}]}
    for kind in PREAGGREGATORS.kinds()
}
GRID = (0.0, 1e6, 1.0, 2.0, 0.5)


def round_with(shape: str) -> tuple[View, int]:
    """A view, and its number of attackers."""
    rng = fresh_rng()
    noise = rng.normal(size=(11, 40))
    rows, f = {
        "unequal norms": ((noise + 0.5) * rng.lognormal(0, 0.5, (11, 1)), 2),
        "clusters": (0.3 * noise + noise[np.arange(11) % 3], 2),
        "tiny mean": (1e4 * (noise[:8] - 0.999 * noise[1:8].mean(axis=0)), 1),
        "huge mean": (1e-6 * (noise[:7] + 1000 * noise[7]), 1),
    }[shape]
    return view_of(rows, byzantine=range(f)), f


def assert_matches_the_scan(kind: str, rule: str, shape: str) -> None:
    view, f = round_with(shape)
    honest = view.honest_vectors
    attack: Any = attack_of({"kind": kind, "aggregator": RULES[rule], "f": f})
    effect = aggregator_effect(view, attack.aggregator, f, f)
    scale = 1.0
    if kind == "opt-ipm":
        scale = max(1.0, float(norm(honest.deviation) / norm(honest.mean)))

    best = max(float(norm(effect(attack.vector(honest, scale * tau)))) for tau in SCAN)

    assert norm(effect(attack(view))) >= 0.9 * best


class TestOptimalAttacks:
    @pytest.mark.parametrize(
        ("kind", "rule", "shape"),
        [
            ("opt-alie", "multi-krum", "unequal norms"),
            ("opt-alie", "nnm", "unequal norms"),
            ("opt-alie", "krum", "clusters"),
            ("opt-alie", "norm-thresholding", "huge mean"),
            ("opt-ipm", "faba", "unequal norms"),
            ("opt-ipm", "meamed", "tiny mean"),
            ("opt-ipm", "fltrust", "huge mean"),
        ],
    )
    def test_find_the_peak_at_every_scale(self, kind: str, rule: str, shape: str) -> None:
        assert_matches_the_scan(kind, rule, shape)

    def test_survive_a_factor_that_overflows_the_payload(self) -> None:
        prepared = small(
            attack={"kind": "opt-alie"},
            aggregator=RULES["caf"],
            compressor={"kind": "top-k", "keep": 0.5, "dtype": "float16"},
            estimator={"kind": "ef21"},
            rounds=2,
        )

        *_, (state, _) = simulate(prepared)

        assert np.isfinite(state.model).all()


@pytest.mark.parametrize(("kind", "rule"), [("oppose", "nnm"), ("shift", "multi-krum")])
def test_a_directed_attack_finds_the_peak(kind: str, rule: str) -> None:
    view, f = round_with("unequal norms")
    honest = view.honest_vectors
    options = {"adapt": True} if kind == "shift" else {"f": f}
    attack: Any = attack_of({"kind": kind, "aggregator": RULES[rule], **options})
    effect = aggregator_effect(view, attack.aggregator, f, f)

    vector = attack(view)

    shift = norm(honest.deviation) * unit(vector - honest.mean)
    best = max(float(effect(honest.mean + size * shift) @ shift) for size in SCAN)
    assert effect(vector) @ shift >= 0.9 * best > 0


@pytest.mark.parametrize("rule", ["krum", "nnm"])
def test_the_backdoor_finds_the_peak(rule: str) -> None:
    view, f = round_with("unequal norms")
    honest = view.honest_vectors
    attack: Any = attack_of({"kind": "opt-backdoor", "aggregator": RULES[rule], "f": f})
    effect = aggregator_effect(view, attack.aggregator, f, f)
    shift = norm(honest.deviation) * unit(view.honest)

    def progress(vector: Any) -> float:
        return float(norm(view.honest) - norm(view.honest - effect(vector)))

    best = max(progress(honest.mean + size * shift) for size in SCAN)

    assert progress(attack(view)) >= 0.9 * best


def cliff(rejected: float, tried: list[float]) -> Callable[[float], float]:
    """The damage to a filter that accepts sizes up to 1.3."""

    def damage(size: float) -> float:
        tried.append(size)
        return size if size <= 1.3 else rejected

    return damage


@pytest.mark.parametrize("evaluations", [1, 2, 5, 6, 100])
def test_spends_each_evaluation_on_a_new_size(evaluations: int) -> None:
    tried: list[float] = []

    maximize(cliff(0, tried), GRID, evaluations)

    assert len(tried) == len(set(tried)) == evaluations


# With 1.1, a rejected vector does more damage than any accepted size of the grid.
@pytest.mark.parametrize("rejected", [0, 1.1, np.nan, np.inf])
def test_stops_just_before_the_cliff(rejected: float) -> None:
    assert 1.25 < maximize(cliff(rejected, []), GRID, 20) <= 1.3


def test_refining_keeps_a_size_that_is_almost_the_best() -> None:
    assert refine(cliff(0, []), (0.5, 1.27, 2.0)) == 1.27
