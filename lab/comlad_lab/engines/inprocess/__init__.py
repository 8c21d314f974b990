"""The in-process engine: the server's session and all devices in one process, without a network.

Read `_simulation.py` first. `_clock.py` and `_timeline.py` simulate the time that links take.
"""

from comlad_lab.engines.inprocess._arrivals import ArrivalSource
from comlad_lab.engines.inprocess._overheads import aggregation_warnings, setup_seconds
from comlad_lab.engines.inprocess._simulation import Simulation
from comlad_lab.engines.inprocess._timeline import Delivery, Timeline

__all__ = [
    "ArrivalSource",
    "Delivery",
    "Simulation",
    "Timeline",
    "aggregation_warnings",
    "setup_seconds",
]
