"""The programs comlad-device and comlad-byzantine: gRPC clients that compute and send updates.

Read `_client.py` first: it joins a run and replies to its rounds. `cli.py` builds a client from the
command line, `connection.py` reconnects it, and `script` lets a training script act as a device.
"""

ATTACK_FAILED = 3  # the exit status after an AttackError
SCRIPT_FAILED = 4  # the exit status after the device's training script has failed
INTERRUPTED = 130  # the exit status after a termination signal, which shells use for Ctrl-C
# If this environment variable is 1, a script stays in its device's process group. `comlad run` sets
# it, because it ends a device, its script and their children by killing that group.
SHARES_GROUP = "COMLAD_SHARES_PROCESS_GROUP"
