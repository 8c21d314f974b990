"""DRACO's codes with honest vectors that differ by rounding, and attacks near its bound."""

from dataclasses import replace
from typing import Any

import numpy as np
import pytest
from numpy.typing import NDArray
from support.samples import fresh_rng
from support.tools.draco_trials import relative_error

from comlad.algorithms.coding import ReceivedVectors
from comlad.algorithms.coding._draco import DracoCyclic, DracoRepetition

Code = DracoCyclic | DracoRepetition
N = 9
ROUNDING, NOISE = 6e-5, 1e-7  # the bound and the actual differences of a small network
REPETITION = DracoRepetition(3)
CYCLIC = DracoCyclic(3)
both_codes = pytest.mark.parametrize("code", [REPETITION, CYCLIC], ids=["repetition", "cyclic"])


def honest(
    code: Code, seed: int, differing: int = N, size: float = 1.0
) -> tuple[ReceivedVectors, NDArray[Any]]:
    """The vectors of a round and their mean. The first `differing` vectors round differently."""
    rng = fresh_rng(seed)
    gradients = size * rng.normal(1, 1, (N, 20))
    tasks, permutation = code.draw(N, rng)
    vectors = code.encode(gradients, code.subsets(tasks, permutation), tasks, N)
    vectors[:differing] += NOISE * rng.normal(size=vectors[:differing].shape)
    received = ReceivedVectors(vectors, tuple(range(N)), tasks, N, rng, rounding=ROUNDING)
    return received, gradients.mean(axis=0)


@both_codes
@pytest.mark.parametrize("differing", [1, N])
@pytest.mark.parametrize("byzantine", [[], [8]])
def test_suspects_only_byzantine_devices(code: Code, differing: int, byzantine: list[int]) -> None:
    for seed in range(2):
        received, mean = honest(code, seed, differing)
        received.vectors[byzantine] *= -2

        decoded = code.decode(received)

        assert decoded.mean == pytest.approx(mean, abs=3 * NOISE)
        assert list(decoded.suspects) == byzantine


@pytest.mark.parametrize(
    ("code", "differing", "most"),
    [(REPETITION, 0, 1e-15), (CYCLIC, 0, 1e-14), (REPETITION, N, NOISE), (CYCLIC, N, ROUNDING)],
)
def test_limits_an_attack_near_the_bound(code: Code, differing: int, most: float) -> None:
    for seed, shift in enumerate(ROUNDING * np.geomspace(0.1, 100, 10)):
        received, mean = honest(code, seed, differing)
        received.vectors[8] += shift

        decoded = code.decode(received)

        assert decoded.mean is not None
        assert relative_error(decoded.mean, mean) < most
        assert decoded.suspects in ((), (8,))


@both_codes
def test_keeps_the_bound_of_the_largest_gradients(code: Code) -> None:
    first = code.decode(honest(code, 0)[0])
    near_the_optimum, mean = honest(code, 1, size=1e-6)

    decoded = code.decode(replace(near_the_optimum, state=first.state))

    assert decoded.mean == pytest.approx(mean, abs=3 * NOISE)
    assert code.decode(near_the_optimum).mean is None


@both_codes
def test_a_large_vector_does_not_widen_the_bound(code: Code) -> None:
    first = honest(code, 0)[0]
    second = honest(code, 1)[0]
    first.vectors[8] *= 1000
    second.vectors[8] *= 1.01

    decoded = code.decode(replace(second, state=code.decode(first).state))

    assert decoded.suspects == (8,)
