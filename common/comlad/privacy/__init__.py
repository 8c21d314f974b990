"""Record-level differential privacy: clipped gradients, Gaussian noise, and the accountant.

Read `_mechanism.py` first: it has the Gaussian mechanism and its exact (ε, δ). `_settings.py` has
the [privacy] table, and checks that a problem meets the mechanism's assumptions.
"""

from comlad.privacy._mechanism import NoisyGradients, epsilon_of, mu_of, noisy_gradients, with_noise
from comlad.privacy._settings import (
    NO_REPORTS,
    PRIVATE_ESTIMATORS,
    PRIVATE_PROBLEMS,
    SIMULATED,
    Privacy,
    check_delta,
    check_guarantee,
    describe_guarantee,
)

__all__ = [
    "NO_REPORTS",
    "PRIVATE_ESTIMATORS",
    "PRIVATE_PROBLEMS",
    "SIMULATED",
    "NoisyGradients",
    "Privacy",
    "check_delta",
    "check_guarantee",
    "describe_guarantee",
    "epsilon_of",
    "mu_of",
    "noisy_gradients",
    "with_noise",
]
