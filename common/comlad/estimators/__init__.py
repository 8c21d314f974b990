"""Gradient estimators: what a device compresses, and how the server reconstructs its gradient."""

from comlad.config import Registry
from comlad.estimators._base import (
    ESTIMATE,
    aggregates_messages,
    learns_from_messages,
    sends_gradients,
)
from comlad.estimators._dasha_page import ByzDashaPage
from comlad.estimators._diana import Diana
from comlad.estimators._diloco import TRAINED_ROUNDS, DiLoCo, OwnModel, SparseLoCo
from comlad.estimators._dm21 import ByzDm21, ByzVrDm21
from comlad.estimators._ef14 import Ef14
from comlad.estimators._ef21 import Ef21, Ef21Sgdm
from comlad.estimators._marina import ByzVrMarina
from comlad.estimators._momentum import RoSdhb, WorkerMomentum
from comlad.estimators._plain import Plain
from comlad.estimators._protocol import (
    LAST_MODEL,
    CompressionBounds,
    Estimator,
    LocalGradient,
    ServerContext,
    StateSize,
    StateVectors,
    can_recover_fully,
    fingerprint,
    is_stateful,
    keeps_device_state,
)

__all__ = [
    "ESTIMATE",
    "ESTIMATORS",
    "LAST_MODEL",
    "TRAINED_ROUNDS",
    "ByzDashaPage",
    "ByzDm21",
    "ByzVrDm21",
    "ByzVrMarina",
    "CompressionBounds",
    "DiLoCo",
    "Diana",
    "Ef14",
    "Ef21",
    "Ef21Sgdm",
    "Estimator",
    "LocalGradient",
    "OwnModel",
    "Plain",
    "RoSdhb",
    "ServerContext",
    "SparseLoCo",
    "StateSize",
    "StateVectors",
    "WorkerMomentum",
    "aggregates_messages",
    "can_recover_fully",
    "fingerprint",
    "is_stateful",
    "keeps_device_state",
    "learns_from_messages",
    "sends_gradients",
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
        "diloco": DiLoCo,
        "ef14": Ef14,
        "ef21": Ef21,
        "ef21-sgdm": Ef21Sgdm,
        "momentum": WorkerMomentum,
        "own-model": OwnModel,
        "plain": Plain,
        "rosdhb": RoSdhb,
        "sparse-loco": SparseLoCo,
    },
)
