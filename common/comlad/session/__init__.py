"""A whole run: the server's side of it, its simulation in one process, and snapshots."""

from comlad.session._session import ClosedRound, OpenRound, Session
from comlad.session._simulation import Simulation, simulate
from comlad.session._snapshot import Snapshot, fixed_settings

__all__ = [
    "ClosedRound",
    "OpenRound",
    "Session",
    "Simulation",
    "Snapshot",
    "fixed_settings",
    "simulate",
]
