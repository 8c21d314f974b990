"""A synthetic quadratic of any dimension, generated from a seed."""

import math
from dataclasses import dataclass
from typing import Annotated

import numpy as np
from numpy.random import Generator, Philox, SeedSequence

from comlad.config import NonNegativeFloat, NonNegativeInt, PositiveInt32, Validated, require
from comlad.datasets import Data
from comlad.problems._protocol import Floats, Indices, Objective
from comlad.problems._subsets import array_error, required_arrays
from comlad.rng import Stream, run_generator

# The number of coordinates to process at once, so that temporary arrays fit in the cache.
_BLOCK = 8192


@dataclass(frozen=True, slots=True)
class Quadratic(Validated):
    """Synthetic quadratic with a known minimum, for models of any size.

    f_k(x) = ½ Σ_q a_q (x_q − c_kq)² for k = 0..N−1. The curvatures a_q decrease geometrically from
    1 to 1/`condition`. The centers are c_kq = c_q + σ √2 cos(θ_k + φ_q), where θ_k = 2πk/N,
    c_q ~ N(0, 1) and φ_q ~ U(0, 2π). For N ≥ 3 the centers have mean c_q and variance σ² in every
    coordinate. The loss is the sum over the subsets,

        F(x) = N/2 · (Σ_q a_q (x_q − c_q)² + σ² Σ_q a_q),

    with its minimum at x = c. Each device generates the data from a 24-byte description.

    Args:
        dimension: Q, the number of parameters.
        heterogeneity: σ, the standard deviation of the centers in each coordinate.
        condition: The condition number: the ratio of the largest to the smallest curvature.
        data_seed: The seed of the data (default: the run's seed).
    """

    dimension: PositiveInt32 = 100
    heterogeneity: NonNegativeFloat = 0.3
    condition: Annotated[float, lambda x: 1 <= x < np.inf, "must be finite and at least 1"] = 1.0
    data_seed: NonNegativeInt | None = None

    def load(self, subsets: int, seed: int) -> Data:
        require(subsets >= 3, "devices.count", subsets, "must be at least 3 for this problem")
        # Send a random key rather than the seed, which would reveal every device's random numbers.
        rng = run_generator(seed if self.data_seed is None else self.data_seed, Stream.DATA)
        key = rng.integers(2**63, size=2)
        return Data({"key": key, "subsets": np.array([subsets])})

    def objective(self, data: Data) -> "QuadraticObjective":
        key, subsets = required_arrays(data.train, "key", "subsets")
        if key.dtype.kind != "i" or key.shape != (2,) or key.min() < 0:
            raise array_error("key", "must be two non-negative integers")
        if subsets.dtype.kind != "i" or subsets.shape != (1,) or subsets[0] < 3:
            raise array_error("subsets", "must be one integer of at least 3")
        return QuadraticObjective(self, (int(key[0]), int(key[1])), int(subsets[0]))


class QuadraticObjective(Objective):
    """Stores c, the curvatures (unless all are 1) and, after a gradient, two offset vectors."""

    def __init__(self, problem: Quadratic, key: tuple[int, int], subsets: int) -> None:
        self._key, self._subsets, self._heterogeneity = key, subsets, problem.heterogeneity
        self._mean = self._generator(0).standard_normal(problem.dimension)
        self._curvatures = None
        if problem.condition > 1:
            exponents = np.linspace(0, -1, problem.dimension)
            self._curvatures = np.power(problem.condition, exponents, out=exponents)
        trace = problem.dimension if self._curvatures is None else float(self._curvatures.sum())
        self._minimum = problem.heterogeneity**2 * trace  # the loss at c, divided by N/2
        self._offsets: tuple[Floats, Floats] | None = None

    @property
    def dimension(self) -> int:
        return len(self._mean)

    def gradients(self, model: Floats, subsets: Indices) -> Floats:
        return self.gradients_at(model, subsets, None)

    def gradients_at(self, model: Floats, subsets: Indices, coordinates: Indices | None) -> Floats:
        """The gradients at these coordinates; None selects all coordinates."""
        if (known := self._offsets) is None:
            if coordinates is not None and coordinates.max(initial=0) < _BLOCK < len(model):
                known = self._generate_offsets(_BLOCK)  # enough for the server's fingerprint
            else:
                known = self._offsets = self._generate_offsets(self.dimension)
        result = np.empty((len(subsets), len(model if coordinates is None else coordinates)))
        angles = [2 * math.pi * subset / self._subsets for subset in subsets.tolist()]
        for block in _blocks(result.shape[1]):
            own = block if coordinates is None else coordinates[block]
            cosines, sines = (offsets[own] for offsets in known)
            distances = model[own] - self._mean[own]
            curvatures = None if self._curvatures is None else self._curvatures[own]
            for row, angle in zip(result, angles, strict=True):
                part = row[block]
                # cos(θ + φ) = cos θ cos φ − sin θ sin φ avoids computing cosines for each subset.
                np.subtract(distances, math.cos(angle) * cosines, out=part)
                part += math.sin(angle) * sines
                if curvatures is not None:
                    part *= curvatures
        return result

    def loss(self, model: Floats) -> float:
        total, curvatures = self._minimum, self._curvatures
        # Use large blocks: each numpy call in the evaluation thread takes the event loop's GIL.
        for block in _blocks(self.dimension, max(_BLOCK, self.dimension // 32)):
            distances = model[block] - self._mean[block]
            scaled = distances if curvatures is None else curvatures[block] * distances
            total += float(scaled @ distances)
        return self._subsets / 2 * total

    def _generate_offsets(self, count: int) -> tuple[Floats, Floats]:
        """σ √2 cos φ_q and σ √2 sin φ_q for the first `count` coordinates."""
        phases = self._generator(1).random(count)
        phases *= 2 * math.pi
        sines = np.sin(phases)
        cosines = np.cos(phases, out=phases)
        cosines *= math.sqrt(2) * self._heterogeneity
        sines *= math.sqrt(2) * self._heterogeneity
        return cosines, sines

    def _generator(self, number: int) -> Generator:
        return Generator(Philox(SeedSequence(self._key, spawn_key=(number,))))


def _blocks(length: int, width: int = _BLOCK) -> list[slice]:
    return [slice(start, start + width) for start in range(0, length, width)]
