"""Candidates for an attack on NNM: far vectors that honest devices still count as neighbors."""

from collections.abc import Iterator
from itertools import combinations, islice

import numpy as np

from comlad.algorithms.attacks._honest_vectors import unit
from comlad.algorithms.attacks._interface import Vector, View

# The attackers try this many groups of honest devices.
_MAX_GROUPS = 40
_BALL_ITERATIONS = 40
# Stay inside a neighborhood, with a margin for rounding and a larger one for ARC's clipping.
_MARGINS = (0.995, 0.95)


def farthest_neighbors(view: View, vectors: Vector, direction: Vector, f: int) -> Iterator[Vector]:
    """Yield the farthest common neighbor of each of several groups of n − 2f honest vectors.

    If such a group mixes in all attackers, the trimmed mean can drop the other f honest vectors.

    Args:
        view: Provides the aggregated columns, and the honest mean for all other columns.
        vectors: The aggregated columns of the honest vectors, shape (H, k).
        direction: The direction in which to go, shape (width,).
        f: The number of attackers.
    """
    columns = view.uplink.columns
    size = len(vectors) - f
    if not 0 < size < len(vectors):
        return

    # Compute in an orthonormal basis of the H + 1 vectors, which is much shorter than a model.
    spanning = np.vstack([vectors, unit(direction[columns])])
    basis, coordinates = np.linalg.qr(spanning.T.astype(np.float64))
    rows = coordinates.T[:-1]
    heading = coordinates.T[-1]

    leading_first = np.argsort(-rows @ heading, kind="stable")
    groups = np.array(list(islice(combinations(leading_first, size), _MAX_GROUPS)))
    distances = np.linalg.norm(rows[:, None] - rows, axis=2)
    squared_radii = np.sort(distances)[groups, size] ** 2
    centers, lengths = _farthest_in_balls(rows[groups], squared_radii, heading)

    for margin in _MARGINS:
        for point in centers + margin * lengths * heading:
            neighbor = view.honest_vectors.mean.copy()
            neighbor[columns] = basis @ point
            yield neighbor


def _farthest_in_balls(
    members: Vector, squared_radii: Vector, heading: Vector
) -> tuple[Vector, Vector]:
    """Approximate the farthest point along a unit vector in each of g intersections of m balls.

    Args:
        members: The centers of the balls, shape (g, m, k).
        squared_radii: Their squared radii, shape (g, m).
        heading: The unit vector, shape (k,).

    Returns:
        A weighted mean of each group's centers, shape (g, k), and the distance from that mean to
        the farthest point, shape (g, 1).
    """
    weights = np.ones(squared_radii.shape)
    for _ in range(_BALL_ITERATIONS):
        weights /= weights.sum(axis=1, keepdims=True)
        centers = weights[:, None] @ members
        offsets = members - centers
        slack = squared_radii - np.einsum("gmk,gmk->gm", offsets, offsets)
        lengths = np.sqrt((weights * slack).sum(axis=1, keepdims=True).clip(min=0))

        # Raise the weights of the balls that do not yet contain the point.
        excess = lengths**2 - 2 * lengths * (offsets @ heading) - slack
        weights *= np.exp(np.tanh(excess / (squared_radii.mean() or 1)))
    return centers[:, 0], lengths
