"""Turn a training script into a device: `comlad.join`.

A script never imports gRPC. A comlad-device process holds the connection to the server, and passes
models and updates to the script over a local channel. The script can therefore block, fork and
install signal handlers without affecting the connection. Either process can start the other.

Read `_run.py` first: it is the API that a script uses. `_process.py` is the device's end, and
`_channel.py` describes their messages.
"""

from comlad_device.script._channel import Message
from comlad_device.script._facts import RunFacts
from comlad_device.script._guards import FROZEN_LOGGER
from comlad_device.script._initial import save_initial
from comlad_device.script._inspection import LoggedWarning, TensorEntry, TensorKind
from comlad_device.script._launcher import ScriptLauncher
from comlad_device.script._process import (
    OutdatedScriptError,
    RunReplacedError,
    ScriptError,
    ScriptProcess,
    UnconfirmedModelError,
)
from comlad_device.script._run import Round, Run, join
from comlad_device.script._site import RANKS_LOGGER

__all__ = [
    "FROZEN_LOGGER",
    "RANKS_LOGGER",
    "LoggedWarning",
    "Message",
    "OutdatedScriptError",
    "Round",
    "Run",
    "RunFacts",
    "RunReplacedError",
    "ScriptError",
    "ScriptLauncher",
    "ScriptProcess",
    "TensorEntry",
    "TensorKind",
    "UnconfirmedModelError",
    "join",
    "save_initial",
]
