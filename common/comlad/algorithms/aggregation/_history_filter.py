"""The history filter: CAF on the current vectors, and on each device's accepted history.

A rule that judges each round alone cannot see a bias that is smaller than the honest noise. Over t
rounds, however, a steady bias grows like t, and noise only like √t. The *history* of a device is
the decaying sum of its deviations from the aggregate, each multiplied by the weight that the filter
gave it. A rejected vector adds nothing, so a rejected device returns when its history has decayed.

Histories are stored as a *sketch*: a secret linear map to 4,096 numbers, which approximately
preserves distances (a count sketch; Charikar, Chen and Farach-Colton, ICALP 2002).
"""

import math
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from comlad.algorithms.aggregation._blocks import Floats, Matrix, Vectors
from comlad.algorithms.aggregation._copies import order_statistic
from comlad.algorithms.aggregation._distances import NormOverflowError, inner_products
from comlad.algorithms.aggregation._interface import (
    AggregatorCapabilities,
    Context,
    NeedsHonestMajority,
    NewStates,
)
from comlad.algorithms.aggregation._reweighting import filter_weights
from comlad.algorithms.aggregation._sketch import sketch

# The factor by which a history decays in each round in which its device replies.
_MEMORY = 0.99
# If most rows are equal, these replace their squared distance of 0: a fraction of their squared
# norm that is safely above its rounding error, or a tiny number if that norm is 0 too.
_RESOLUTION = 1e-12
_SMALLEST_SQUARE = 1e-280
# A row gets no weight if its squared norm exceeds this multiple of the typical squared distance.
_LARGEST_RATIO = 1e100


@dataclass(frozen=True, slots=True)
class HistoryFilter(NeedsHonestMajority):
    """A weighted mean that drops vectors with an unusual value or an unusual history.

    This rule is comlad's own, and has no proof of robustness. It combines CAF (Allouah,
    Guerraoui and Stephan, ICML 2025) with the idea of Safeguard SGD (Allen-Zhu, Ebrahimian, Li and
    Alistarh, ICLR 2021), which compares the devices' accumulated gradients. Each step of CAF uses
    either the current vectors or the histories, whichever have the larger top eigenvalue. The
    result contains only current vectors, so it does not lag.

    Requires n > 2f. Use it with n > 3f and after `arc`, as the default defense does. The history
    helps only if the same devices attack in every round. An absent device keeps its history, and
    a new device starts without one. The server stores at most 32 kB per device.
    """

    capabilities = AggregatorCapabilities(
        uses_state=True, weighs_rows=True, ignores_zero_columns=True
    )

    def __call__(self, vectors: Vectors, context: Context) -> tuple[Floats, NewStates]:
        shares, histories = self.coefficients(vectors, context)
        return context.combine(shares, vectors), histories

    def coefficients(self, vectors: Matrix, context: Context) -> tuple[Floats, NewStates]:
        """Return the share of each vector in the mean, shape (n,), and the new histories.

        Raises:
            NormOverflowError: The distances between most vectors overflow.
        """
        n = self._checked_count(vectors, context)
        assert context.devices is not None
        present = _geometry(vectors, context.f)

        # Each round counts in units of its typical distance, so that no round dominates a history.
        sketches = sketch(vectors, context.key, context.mask)
        deviations = np.zeros_like(sketches)
        rows = present.is_in_range
        deviations[rows] = (sketches[rows] - sketches[present.center]) / present.unit

        no_history = np.zeros(sketches.shape[1])
        saved = [context.states.get(device, no_history) for device in context.devices]
        histories = _MEMORY * np.array(saved)
        past = _geometry(histories + deviations, context.f)

        # With the sum of the two matrices, a clean history would buy a larger deviation.
        grams = [present.gram, past.gram]
        initial_weights = (present.is_in_range & past.is_in_range).astype(np.float64)
        weights = filter_weights(grams, initial_weights, min_total=n - 2 * context.f)
        shares = weights / weights.sum()

        acceptance = weights / weights.max()
        histories += acceptance[:, None] * (deviations - shares @ deviations)
        return shares, dict(zip(context.devices, histories, strict=True))

    def weights_objection(self) -> str | None:
        return 'it compares devices, not samples; set aggregator.kind = "trimmed-mean"'


class _Geometry(NamedTuple):
    """The relative positions of n rows, in units of their typical distance.

    A row's *radius* is the distance within which it has n − f rows, including itself.

    Attributes:
        gram: The inner products, shape (n, n); zero for the rows that are out of range.
        unit: The typical distance, which is the median radius.
        center: The row with the smallest radius.
        is_in_range: False for a row that is so far away that its products could overflow.
    """

    gram: Floats
    unit: float
    center: int
    is_in_range: NDArray[np.bool_]


@np.errstate(over="ignore", invalid="ignore")
def _geometry(rows: Matrix, f: int) -> _Geometry:
    n = len(rows)
    gram = inner_products(rows)
    squared_distances = gram.diagonal()[:, None] + gram.diagonal() - 2 * gram
    squared_distances[~np.isfinite(squared_distances)] = np.inf
    squared_radii = order_statistic(squared_distances, None, rank=n - f - 1)
    median = float(order_statistic(squared_radii, None, rank=n // 2))
    if median == math.inf:
        raise NormOverflowError("the distances between most of the vectors overflow")

    # The lower limits keep the center and its n − f nearest rows in range.
    center = int(squared_radii.argmin())
    squared_unit = max(median, _RESOLUTION * gram[center, center], _SMALLEST_SQUARE)

    # An unusually central row counts as if it had the noise that it lacks. Otherwise, attackers
    # could replace that noise with a bias.
    missing_noise = np.maximum(1 - squared_radii / squared_unit, 0)
    scaled = gram / squared_unit + np.diag(missing_noise)

    is_in_range = scaled.diagonal() < _LARGEST_RATIO
    return _Geometry(
        gram=np.where(np.outer(is_in_range, is_in_range), scaled, 0),
        unit=math.sqrt(squared_unit),
        center=center,
        is_in_range=is_in_range,
    )
