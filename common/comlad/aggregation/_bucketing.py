"""Bucketing, which averages random groups of vectors before the aggregator."""

from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from comlad.aggregation._blocks import Matrix, by_columns
from comlad.aggregation._protocol import ColumnTransform, Context, checked_count
from comlad.config import PositiveInt, Validated


@dataclass(frozen=True, slots=True)
class Bucketing(Validated):
    """Replace random groups of s vectors with their means (Karimireddy et al., ICLR 2022).

    "Byzantine-Robust Learning on Heterogeneous Datasets via Bucketing", Algorithm 1. The last
    bucket may have fewer than s vectors. Up to f of the ⌈n/s⌉ buckets contain a Byzantine vector.
    Honest buckets must be the majority, which limits s to about n/(2f).

    Args:
        size: s, the number of vectors in a bucket.
    """

    size: PositiveInt = 2

    def shortfall(self, n: int, f: int) -> str | None:
        buckets, byzantine = self.output_counts(n, f)
        if 0 <= 2 * byzantine < buckets:
            return None
        return (
            f"Bucketing with size = {self.size} puts {n} vectors into {buckets} buckets, and "
            f"{byzantine} of the buckets may be Byzantine; it requires an honest majority"
        )

    def output_counts(self, n: int, f: int) -> tuple[int, int]:
        buckets = -(-n // self.size)
        return buckets, min(f, buckets)

    def __call__(self, vectors: NDArray[np.floating], context: Context) -> NDArray[np.floating]:
        return by_columns(self.column_transform(vectors, context), vectors)

    def column_transform(self, vectors: Matrix, context: Context) -> ColumnTransform:
        n = checked_count(self, vectors, context)
        if self.size == 1:
            return np.copy  # keep the order, so that each row still belongs to its device
        order = context.rng.permutation(n)
        buckets = [order[start : start + self.size] for start in range(0, n, self.size)]

        def means(block: NDArray[np.floating]) -> NDArray[np.floating]:
            means = np.empty((len(buckets), block.shape[1]), block.dtype)
            for mean, (first, *others) in zip(means, buckets, strict=True):
                total = block[first].astype(np.float64)  # float32 sums of huge vectors overflow
                for other in others:
                    total += block[other]
                np.divide(total, 1 + len(others), out=mean, casting="same_kind")
            return means

        return means
