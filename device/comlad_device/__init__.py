"""The programs comlad-device and comlad-byzantine: gRPC clients that compute and send updates."""

ATTACK_FAILED = 3  # the exit status after an AttackError
SCRIPT_FAILED = 4  # the exit status after the device's training script has failed
