"""Run a command on real GPUs, or on the stand-in: `python -m support.gpus cuda:4 COMMAND...`."""

import subprocess
import sys

from support.gpus.machine import gpu_environment

if __name__ == "__main__":
    gpus, *command = sys.argv[1:]
    kind, _, count = gpus.partition(":")
    environment = gpu_environment(kind, int(count or 1))
    sys.exit(subprocess.call(command, env=environment))
