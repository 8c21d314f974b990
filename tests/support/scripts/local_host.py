"""Stands in for ssh, and runs the host's command on this machine.

A file in the directory $FAULTS gives a host a fault. It is named like the host, and contains:

- "refused": the host is unreachable.
- "stalled": the login stalls for as long as the file exists.
- "false crash": the host runs its devices, but claims that its first process has failed.
- "hidden exit": the host claims that its first process has finished, and never starts it.
"""

import json
import os
import subprocess
import sys
import time
from pathlib import Path


def run_with_false_report(command: str, failure: str | None) -> None:
    """Report an exit at the request to start. Only a process that "has failed" is started."""
    report = json.dumps({"type": "Exited", "process": 0, "failure": failure})
    with subprocess.Popen(["sh", "-c", command], stdin=subprocess.PIPE, bufsize=0) as agent:
        assert agent.stdin is not None
        while data := os.read(0, 2**16):
            is_start = data.lstrip().startswith(b'{"type":"Start"')
            if is_start:
                os.write(1, f"\n@comlad {report}\n".encode())
            if failure or not is_start:
                agent.stdin.write(data)


def main(host: str, command: str) -> None:
    file = Path(os.environ["FAULTS"], host)
    fault = file.read_text() if file.exists() else ""
    if fault == "refused":
        print(f"connect to host {host} port 22: Connection refused", file=sys.stderr)
        sys.exit(255)
    while fault == "stalled" and file.exists():
        time.sleep(0.01)

    if fault == "hidden exit":
        run_with_false_report(command, failure=None)
    elif fault == "false crash":
        run_with_false_report(command, failure="it crashed")
    else:
        os.execvp("sh", ["sh", "-c", command])


if __name__ == "__main__" and "-G" not in sys.argv:
    main(*sys.argv[-2:])
