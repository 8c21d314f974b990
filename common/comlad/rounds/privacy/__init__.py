"""Record-level differential privacy: clipped gradients, Gaussian noise, and the accountant.

A *record* is one training sample of a device. Read `_mechanism.py` first: it implements the
Gaussian mechanism and computes its exact (ε, δ) guarantee. `_settings.py` defines the [privacy]
table of an experiment, and checks that a problem meets the mechanism's assumptions.
"""

from comlad.rounds.privacy._mechanism import (
    NoisyGradients,
    epsilon_of,
    mu_of,
    noisy_gradients,
    with_noise,
)
from comlad.rounds.privacy._settings import (
    NO_REPORTS,
    PRIVATE_ESTIMATORS,
    PRIVATE_PROBLEMS,
    SIMULATED,
    Privacy,
    check_delta,
    check_guarantee,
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
    "epsilon_of",
    "mu_of",
    "noisy_gradients",
    "with_noise",
]
