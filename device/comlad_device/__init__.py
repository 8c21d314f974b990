"""The programs comlad-device and comlad-byzantine: gRPC clients that compute and send updates."""

ATTACK_FAILED = 3  # the exit status after an AttackError
