"""The programs comlad-device and comlad-byzantine: gRPC clients that compute and send updates.

client      joins a run, replies to its rounds, and reconnects
connection  connects to the server, downloads from it, and decodes its rounds
training    paces and schedules the device's work; `comlad.rounds` does the arithmetic
storage     the devices' states, in memory and on disk
launcher    starts and supervises a user's training script
script      `comlad.join`: the code that runs inside that script
"""

ATTACK_FAILED = 3  # the exit status after an AttackError
SCRIPT_FAILED = 4  # the exit status after the device's training script has failed
INTERRUPTED = 130  # the exit status after a termination signal, which shells use for Ctrl-C
# If this environment variable is 1, a script stays in its device's process group. `comlad run` sets
# it, because it ends a device, its script and their children by killing that group.
SHARES_GROUP = "COMLAD_SHARES_PROCESS_GROUP"
