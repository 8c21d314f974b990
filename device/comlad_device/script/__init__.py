"""Turn a training script into a device: `comlad.join`.

A script never imports gRPC. A comlad-device process holds the connection to the server, and passes
models and updates to the script over a local channel. The script can therefore block, fork and
install signal handlers without affecting the connection. Either process can start the other.

`Run` is the API that a script uses. `channel.py` describes the messages, and
`comlad_device.launcher` is the device's end of the channel.
"""

from comlad_device.script._initial import save_initial
from comlad_device.script._run import Round, Run, join

__all__ = ["Round", "Run", "join", "save_initial"]
