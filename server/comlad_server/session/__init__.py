"""The server's side of a whole run: its sequence of rounds, model selection and snapshots.

A session has no clock, file or connection, and both engines drive it. Read `_session.py` first: it
opens and closes a round. `_progress.py` then adds up the closed rounds, with three helpers:

- `_new_record.py` fills the lines of rounds.jsonl.
- `_best_model.py` keeps the best model, and stops the run early.
- `_training_evidence.py` collects the evidence on whether the run has trained its model.

`_judgment.py` turns the evidence into the exit status. A session ends with the facts in
`_result.py`, and neither warns nor grades the model.
"""

from comlad_server.session._best_model import Selection
from comlad_server.session._device_notes import DeviceNotes
from comlad_server.session._job import Job
from comlad_server.session._result import SessionResult
from comlad_server.session._round_phases import ClosedRound, OpenRound, RoundClaims, RoundStep
from comlad_server.session._run_facts import RunFacts, needed_witnesses
from comlad_server.session._session import Session
from comlad_server.session._snapshot import Snapshot
from comlad_server.session._training_evidence import MetricEnds

__all__ = [
    "ClosedRound",
    "DeviceNotes",
    "Job",
    "MetricEnds",
    "OpenRound",
    "RoundClaims",
    "RoundStep",
    "RunFacts",
    "Selection",
    "Session",
    "SessionResult",
    "Snapshot",
    "needed_witnesses",
]
