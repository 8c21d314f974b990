"""The server's side of a whole run: its sequence of rounds, model selection and snapshots.

A session has no clock, file or connection. Read `_round.py` first: it opens and closes a round.
Three observers see each closed round, and `_session.py`, which both engines drive, connects them:

- `_record_observer.py` builds the lines of rounds.jsonl.
- `_selection_observer.py` keeps the best model, and stops the run early.
- `_verdict_observer.py` collects the evidence on whether the run has trained its model.

`_recording.py` evaluates the closed rounds and adds them up. `_progress.py` ends the run.

`_judgment.py` turns the evidence into the exit status. A session ends with the facts in
`_result.py`, and neither warns nor grades the model.
"""

from comlad_server.session._best_model import Selection
from comlad_server.session._device_notes import DeviceNotes
from comlad_server.session._job import Job
from comlad_server.session._judgment import FailureCause, Judgment
from comlad_server.session._result import SessionResult
from comlad_server.session._round_phases import ClosedRound, OpenRound, RoundClaims, RoundStep
from comlad_server.session._run_facts import RunFacts, needed_witnesses
from comlad_server.session._session import Session
from comlad_server.session._snapshot import Snapshot
from comlad_server.session._training_evidence import MetricEnds

__all__ = [
    "ClosedRound",
    "DeviceNotes",
    "FailureCause",
    "Job",
    "Judgment",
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
