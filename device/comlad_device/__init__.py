"""The programs comlad-device and comlad-byzantine: gRPC clients that compute and send updates.

Read `_client.py` first: it joins a run and replies to its rounds. `cli.py` builds a client from the
command line, `connection.py` reconnects it, and `script` lets a training script act as a device.
"""

ATTACK_FAILED = 3  # the exit status after an AttackError
SCRIPT_FAILED = 4  # the exit status after the device's training script has failed
