"""Run a `comlad` command in a separate process, without showing its output."""

import subprocess
import sys

from comlad.errors import ConfigError


def run_comlad(*arguments: str, timeout_s: float | None = None) -> None:
    """Run `comlad ARGUMENTS`; raises ConfigError with the command's last message if it fails."""
    command = [sys.executable, "-m", "comlad_cli.main", *arguments]
    done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=timeout_s)
    if done.returncode != 0:
        last_line = done.stderr.strip().rpartition("\n")[2]
        raise ConfigError(f"comlad {arguments[0]} failed: {last_line.removeprefix('comlad: ')}")
