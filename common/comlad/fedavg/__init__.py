"""Robust FedAvg on named arrays: the framework-independent core of `flower` and `nvflare`."""

from comlad.aggregation import Metrics
from comlad.fedavg._averaging import RobustAveraging
from comlad.fedavg._model import BUFFERS, GlobalModel, check_buffers, quoted

__all__ = ["BUFFERS", "GlobalModel", "Metrics", "RobustAveraging", "check_buffers", "quoted"]
