"""Start train.py as a fork of a process that has already imported its libraries.

Importing PyTorch takes longer than a whole run. `python forked.py SOCKET` therefore stands in for
`python train.py`: it hands its environment to the process of `serve`, and waits for the fork.
"""

import json
import os
import socket
import sys


def serve(listener):
    """Run train.py in a new fork for each connection."""
    import signal
    import traceback

    import train

    signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    while True:
        connection, _ = listener.accept()
        if os.fork():
            connection.close()
            continue
        try:
            os.environ.update(json.loads(connection.makefile().readline()))
            train.main()
            connection.sendall(b"finished")
        except Exception:  # os._exit would hide it; the client then exits with status 1
            traceback.print_exc()
        finally:
            os._exit(0)


if __name__ == "__main__":
    with socket.socket(socket.AF_UNIX) as client:
        client.connect(sys.argv[1])
        client.sendall(json.dumps(dict(os.environ)).encode() + b"\n")
        sys.exit(0 if client.recv(1) else 1)
