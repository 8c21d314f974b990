"""Robust FedAvg on named arrays: the framework-independent core of `flower` and `nvflare`."""

from comlad.aggregation import Metrics
from comlad.fedavg._averaging import RobustAveraging
from comlad.fedavg._model import GlobalModel, check_buffers, quoted
from comlad.tensors import BUFFERS

__all__ = ["BUFFERS", "GlobalModel", "Metrics", "RobustAveraging", "check_buffers", "quoted"]
