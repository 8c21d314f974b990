"""Usage: cluster COMMAND.

The commands are plan, check-attack, setup DEVICES, server, wait, report, keep-output, and
explain-exit DEVICE STATUS.
"""

import logging
import os
import sys
from pkgutil import resolve_name

from comlad.errors import ComladError, ConfigError
from comlad_cli.compose.volumes import OutsideRootError, Volumes

# Each function is imported on use, so that containers with little to do start quickly.
_COMMANDS = {
    "plan": "setup:print_compose_file",
    "check-attack": "setup:check_attacker_image",
    "setup": "setup:set_up",
    "server": "server:run_server",
    "wait": "server:wait_for_server",
    "report": "report:report_run",
    "keep-output": "exits:keep_output",
    "explain-exit": "exits:explain_exit",
}
_NEEDS_PARENT_STATUS = 3  # demo.sh then mounts the parent directory, and tries again


def main(command: str, *arguments: str) -> None:
    """Exit with 2 for invalid settings, and with 1 for a failure."""
    logging.basicConfig(format="%(message)s")
    volumes = Volumes()
    try:
        resolve_name(f"{__package__}.{_COMMANDS[command]}")(volumes, os.environ, *arguments)
    except (ComladError, OSError) as error:
        if command == "plan" and isinstance(error, OutsideRootError):
            sys.exit(_NEEDS_PARENT_STATUS)
        print(f"cluster: {volumes.with_host_paths(str(error), os.environ)}", file=sys.stderr)
        sys.exit(2 if isinstance(error, ConfigError) else 1)


if __name__ == "__main__":
    main(*sys.argv[1:])
