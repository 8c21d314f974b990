"""The comparison of a payload with a vector that is known up to rounding."""

from functools import partial
from typing import Any

import numpy as np
import pytest
from support.samples import draws, fresh_rng
from tools.audit_trials import COMPRESSOR_TABLES

from comlad.algorithms.compression import (
    COMPRESSORS,
    Compressor,
    chain_compressors,
    chain_stages,
    could_produce,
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
