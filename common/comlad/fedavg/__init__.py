"""Robust FedAvg on named arrays: the framework-independent core of `flower` and `nvflare`."""

from comlad.fedavg._averages import Metrics
from comlad.fedavg._averaging import RobustAveraging
from comlad.fedavg._model import BUFFERS, GlobalModel, Trained, check_buffers, quoted

__all__ = [
    "BUFFERS",
    "GlobalModel",
    "Metrics",
    "RobustAveraging",
    "Trained",
    "check_buffers",
    "quoted",
]
