"""Turn a training script into a device: `comlad.join`.

A script never imports gRPC. A comlad-device process holds the connection to the server, and passes
models and updates to the script over a local channel. The script can therefore block, fork and
install signal handlers without affecting the connection. Either process can start the other.

    _run       the API that a script calls
    _tensors   copies weights between a user's model and flat vectors
    _channel   the messages between the two processes
    _process   the other end of the channel, in comlad-device or the in-process engine
"""

from comlad_device.script._process import ScriptError, ScriptProcess
from comlad_device.script._run import Round, Run, join
from comlad_device.script._tensors import save_initial

__all__ = ["Round", "Run", "ScriptError", "ScriptProcess", "join", "save_initial"]
