"""Turn a training script into a device: `comlad.join`.

A script never imports gRPC. A comlad-device process holds the connection to the server, and passes
models and updates to the script over a local channel. The script can therefore block, fork and
install signal handlers without affecting the connection. Either process can start the other.

Read `_run.py` first: it is the API that a script uses. `_channel.py` describes the messages, and
`comlad_device.launcher` is the device's end of the channel.
"""

from comlad_device.script._channel import INVITATION, Message, ScriptChannel, listen
from comlad_device.script._facts import Readings, ScriptFacts
from comlad_device.script._failures import FailureReports, failure_in, failure_of_exit
from comlad_device.script._initial import save_initial
from comlad_device.script._inspection import LoggedWarning, TensorEntry, TensorKind
from comlad_device.script._notes import ScriptNotes
from comlad_device.script._run import Round, Run, join
from comlad_device.script._snapshots import SnapshotVersions

__all__ = [
    "INVITATION",
    "FailureReports",
    "LoggedWarning",
    "Message",
    "Readings",
    "Round",
    "Run",
    "ScriptChannel",
    "ScriptFacts",
    "ScriptNotes",
    "SnapshotVersions",
    "TensorEntry",
    "TensorKind",
    "failure_in",
    "failure_of_exit",
    "join",
    "listen",
    "save_initial",
]
