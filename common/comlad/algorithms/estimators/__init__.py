"""Gradient estimators: the vector that a device compresses, and how the server reconstructs it.

Estimators add momentum, error feedback or variance reduction around a compressor. The `Estimator`
protocol describes one round on the device and on the server.
"""

from comlad.algorithms.estimators._blockwise import (
    lazy_commit,
    lazy_residual,
    lazy_start_model,
    supports_blocks,
)
from comlad.algorithms.estimators._error_feedback import (
    ByzDm21,
    ByzVrDm21,
    Ef14,
    Ef21,
    Ef21Sgdm,
    keeps_own_model,
)
from comlad.algorithms.estimators._interface import (
    ESTIMATE,
    LAST_MODEL,
    CompressionBounds,
    Estimator,
    EstimatorCapabilities,
    LocalGradient,
    ServerContext,
    StateSize,
    StateVectors,
    Vector,
    aggregates_messages,
    fingerprint,
    learns_from_messages,
)
from comlad.algorithms.estimators._unbiased import (
    ByzDashaPage,
    ByzVrMarina,
    Diana,
    Plain,
    RoSdhb,
    WorkerMomentum,
)
from comlad.plugins.registry import Registry

__all__ = [
    "ESTIMATE",
    "ESTIMATORS",
    "LAST_MODEL",
    "ByzDm21",
    "ByzVrMarina",
    "CompressionBounds",
    "Ef14",
    "Estimator",
    "EstimatorCapabilities",
    "LocalGradient",
    "Plain",
    "RoSdhb",
    "ServerContext",
    "StateSize",
    "StateVectors",
    "Vector",
    "aggregates_messages",
    "fingerprint",
    "keeps_own_model",
    "lazy_commit",
    "lazy_residual",
    "lazy_start_model",
    "learns_from_messages",
    "supports_blocks",
]

ESTIMATORS: Registry[Estimator] = Registry(
    "estimators",
    Estimator,
    {
        "byz-dasha-page": ByzDashaPage,
        "byz-dm21": ByzDm21,
        "byz-vr-dm21": ByzVrDm21,
        "byz-vr-marina": ByzVrMarina,
        "diana": Diana,
        "ef14": Ef14,
        "ef21": Ef21,
        "ef21-sgdm": Ef21Sgdm,
        "momentum": WorkerMomentum,
        "plain": Plain,
        "rosdhb": RoSdhb,
    },
)
