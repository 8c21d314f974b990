"""A whole run: the server's sequence of rounds, its simulation in one process, and snapshots.

Read `_session.py` first: both engines drive a `Session`. `Simulation` adds in-process devices.
"""

from comlad.session._arrivals import ArrivalSource, RecordedArrivals
from comlad.session._rounds import ClosedRound, OpenRound, RoundStep
from comlad.session._selection import Best
from comlad.session._session import Job, Session
from comlad.session._simulation import Simulation
from comlad.session._site_notes import SiteNotes
from comlad.session._snapshot import Snapshot

__all__ = [
    "ArrivalSource",
    "Best",
    "ClosedRound",
    "Job",
    "OpenRound",
    "RecordedArrivals",
    "RoundStep",
    "Session",
    "Simulation",
    "SiteNotes",
    "Snapshot",
]
