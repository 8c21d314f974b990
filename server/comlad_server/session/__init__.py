"""The server's side of a whole run: its sequence of rounds, model selection and snapshots.

A session has no clock, file or connection. Read `_session.py` first: both engines drive a
`Session`. `_judgment.py` decides whether the run has trained its model.
"""

from comlad_server.session._best_model import Selection
from comlad_server.session._device_notes import DeviceNotes
from comlad_server.session._round_phases import ClosedRound, OpenRound, RoundStep
from comlad_server.session._session import Job, Session
from comlad_server.session._snapshot import Snapshot

__all__ = [
    "ClosedRound",
    "DeviceNotes",
    "Job",
    "OpenRound",
    "RoundStep",
    "Selection",
    "Session",
    "Snapshot",
]
