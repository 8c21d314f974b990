"""The comparison of a payload with a vector that is known up to rounding."""

from dataclasses import replace
from functools import partial
from types import SimpleNamespace
from typing import Any, cast

import numpy as np
import pytest
from support.samples import draws, fresh_rng, small
from tools.audit_trials import COMPRESSOR_TABLES

from comlad.algorithms.compression import (
    COMPRESSORS,
    Compressor,
    chain_compressors,
    chain_stages,
    could_produce,
)
from comlad.rounds import Arithmetic
from comlad_server.audit import (
    has_negligible_tolerance,
    has_same_arithmetic,
    why_tolerance_is_unsafe,
)

RANDOM = {"kind": "random-sparsification", "keep": 20}
TABLES: list[Any] = [
    *COMPRESSOR_TABLES,
    RANDOM | {"scaled": False},
    {"kind": "qsgd", "levels": 1},
    {"kind": "stochastic-quantization", "range": [-1.0, 1.0]},
    *([RANDOM, {"kind": kind}] for kind in ("terngrad", "natural", "stochastic-quantization")),
]
ALL = [
    chain_compressors([*map(COMPRESSORS.read, each if isinstance(each, list) else [each])])
    for each in TABLES
]


def passes(compressor: Compressor, own: Any, other: Any, tolerance: float, seed: int = 0) -> bool:
    same = partial(draws, seed, bytes(16))
    return could_produce(compressor, own, tolerance, compressor.compress(other, same()), same)


def test_covers_every_compressor() -> None:
    kinds = {COMPRESSORS.kind_of(stage) for each in ALL for stage in chain_stages(each)}

    assert kinds == set(COMPRESSORS.builtin)


@pytest.mark.parametrize("compressor", ALL, ids=repr)
class TestEveryCompressor:
    @pytest.mark.parametrize("trials", [3, pytest.param(100, marks=pytest.mark.long)])
    def test_passes_any_vector_within_the_tolerance(
        self, compressor: Compressor, trials: int
    ) -> None:
        for seed in range(trials):
            rng = fresh_rng(seed)
            # With ties and zeros, or zeros alone: there a last bit changes a choice.
            own = rng.normal(size=60).round(seed % 5) * (seed != 2)
            for tolerance in (0, 1e-7, 1e-3, 0.1, 10):
                other = own + tolerance * rng.choice([-1, -0.3, 0, 1], 60)
                for dtype in (np.float64, np.float32):
                    allowed = tolerance * (1 + 1e-6)
                    assert passes(compressor, own.astype(dtype), other.astype(dtype), allowed, seed)

    def test_fails_other_vectors(self, compressor: Compressor) -> None:
        own = fresh_rng().normal(size=200)

        for other in (-own, 1.5 * own, 0 * own, np.roll(own, 1)):
            assert not passes(compressor, own, other, 1e-4)


def test_fails_true_values_at_coordinates_of_the_attackers_choice() -> None:
    own = np.arange(1.0, 61)
    top = COMPRESSORS.read({"kind": "top-k", "keep": 5})
    random = COMPRESSORS.read(RANDOM)

    assert not passes(top, own, own * (own < 60), 1e-4)
    assert not could_produce(random, own, 1e-4, random.compress(own, draws(1)), draws)


def with_objective(**attributes: Any) -> Any:
    """The method of a small run, whose objective has only these attributes."""
    method = small().method
    local = SimpleNamespace(settings=method.local.settings, objective=SimpleNamespace(**attributes))
    return replace(method, local=cast("Any", local))


@pytest.mark.parametrize(
    ("assignment", "risk"),
    [
        ("step.kind=adam", "server optimizer"),
        ('compressor={kind="scaled-sign"}', "the compressor can amplify"),
        ('local.optimizer={kind="sgd", learning_rate=1e-5}', "a local optimizer"),
        ('aggregator={kind="majority-vote"}', "MajorityVote may amplify"),
    ],
)
def test_names_the_component_that_amplifies_rounding(assignment: str, risk: str) -> None:
    method = small(assignment).method

    assert risk in (why_tolerance_is_unsafe(method) or "")
    assert not has_negligible_tolerance(method)


@pytest.mark.parametrize(
    ("attributes", "is_safe", "is_negligible"),
    [
        ({"dtype": np.float64}, True, True),
        ({"dtype": np.float32}, True, False),
        ({"dtype": np.float64, "draws_randomly": True}, False, False),
        ({"dtype": np.float32, "has_half_precision": True}, False, False),
    ],
)
def test_only_a_deterministic_float64_problem_has_a_negligible_tolerance(
    attributes: dict[str, Any], is_safe: bool, is_negligible: bool
) -> None:
    method = with_objective(**attributes)

    assert (why_tolerance_is_unsafe(method) is None) == is_safe
    assert has_negligible_tolerance(method) == is_negligible


@pytest.mark.parametrize("dtype", [np.float32, np.float64])
def test_compares_fingerprints_and_in_float64_the_builds_too(dtype: Any) -> None:
    method = with_objective(dtype=dtype)
    own = "numpy 2.1, PyTorch 2.5 (AVX2), x86_64"

    def is_same(build: str, matches: bool | None) -> bool:
        claimed = Arithmetic(b"" if matches is None else b"digest", build)
        return has_same_arithmetic(method, claimed, own, fingerprint_matches=bool(matches))

    assert [is_same(own, matches) for matches in (True, None, False)] == [True, True, False]
    assert not is_same("numpy 1.26, x86_64", matches=None)
    assert is_same("numpy 1.26, x86_64", matches=True) == (dtype is np.float32)
    # A float64 problem does not use PyTorch.
    assert is_same("numpy 2.1, x86_64", matches=None) == (dtype is np.float64)


def test_every_stage_of_a_chain_must_tolerate_rounding() -> None:
    method = small(compressor=[{"kind": "top-k", "keep": 4}, {"kind": "scaled-sign"}]).method
    undeclared = replace(method, compressor=cast("Any", object()))

    assert "the compressor can amplify" in (why_tolerance_is_unsafe(method) or "")
    assert "lacks checks_intervals" in (why_tolerance_is_unsafe(undeclared) or "")
