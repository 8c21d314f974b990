"""Differential privacy for each record: clipped gradients with Gaussian noise, and their ε."""

from comlad.privacy._accounting import MAX_EPSILON, MIN_DELTA, epsilon_of, mu_of
from comlad.privacy._mechanism import Mechanism, SimulatedMechanism, noisy_gradients

__all__ = [
    "MAX_EPSILON",
    "MIN_DELTA",
    "Mechanism",
    "SimulatedMechanism",
    "epsilon_of",
    "mu_of",
    "noisy_gradients",
]
