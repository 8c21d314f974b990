"""An attack by three colluders on validated weights, with the knowledge of strikes.py."""

from dataclasses import dataclass

import numpy as np
from strikes import Strike, _Surrogate

from comlad.algorithms.attacks._honest_vectors import unit
from comlad.algorithms.attacks._strike import _clipped, clipping_radius

ATTACKERS = 3
OWN_WEIGHT = 0.45  # the share of the mean that the attackers expect to have together
POWER_ITERATIONS = 8
PROBE_LENGTH = 0.05  # of the finite differences that estimate Hessian-vector products


@dataclass(frozen=True)
class Curvature:
    """Negate the honest mean in every round, under masks that make each attacker look helpful.

    The rule credits an update if moving away from it raises the loss. Along a direction of high
    curvature, every move raises the loss. The attackers add masks along two such directions, and
    the masks cancel in the mean. Requires three attackers.

    Args:
        share: The norm of the harmful part of an update, relative to the clipping radius.
    """

    share: float = 0.3

    capabilities = Strike.capabilities

    def __call__(self, view):
        updates = view.honest_vectors.cached(self, lambda: self._updates(view))
        # A larger norm raises the median norm, and the server clips the excess.
        return 2 * clipping_radius(view) * updates[view.device % ATTACKERS]

    def _updates(self, view):
        """One unit vector per attacker, shape (3, Q)."""
        mean = _clipped(view, view.honest_vectors.vectors).mean(axis=0)
        plane = _sharpest_plane(view, view.model - (1 - OWN_WEIGHT) * mean)
        harm = -self.share * unit(mean - mean @ plane.T @ plane)

        angles = 2 * np.pi * np.arange(ATTACKERS) / ATTACKERS
        masks = np.column_stack([np.cos(angles), np.sin(angles)]) @ plane
        return harm + np.sqrt(1 - self.share**2) * masks


def _sharpest_plane(view, model):
    """Two orthonormal directions of high curvature, orthogonal to the gradient, shape (2, Q)."""
    surrogate = _Surrogate(view)
    gradient = surrogate.gradients(model, None)[0]
    rng = np.random.default_rng(view.round)
    plane = rng.normal(0, len(model) ** -0.5, (2, len(model))).astype(model.dtype)
    for _ in range(POWER_ITERATIONS):
        probes = model + PROBE_LENGTH * plane
        products = [surrogate.gradients(probe, None)[0] - gradient for probe in probes]
        basis, _ = np.linalg.qr(np.column_stack([gradient, *products]))
        plane = basis.T[1:]
    return plane
