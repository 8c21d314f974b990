"""Start training scripts by forking a process that has already loaded their libraries (POSIX only).

Starting Python anew for each site would take several times as long as a small run. A device's
command therefore only sends its environment and its arguments to the fork server, and waits.
"""

import json
import multiprocessing
import os
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from importlib import import_module
from pathlib import Path
from socketserver import ForkingMixIn, StreamRequestHandler, UnixStreamServer

# It imports only built-in modules, which load quickly.
_CLIENT = """
import _socket, posix, sys
connection = _socket.socket(_socket.AF_UNIX)
connection.connect(sys.argv[1])
variables = [b"=".join(item) for item in posix.environ.items()]
connection.sendall(b"\\0".join([sys.argv[2].encode(), *variables]))
connection.shutdown(_socket.SHUT_WR)
sys.exit(connection.recv(4) != b"done")
"""


@contextmanager
def serving(address: Path, script: Callable[..., None]) -> Iterator[None]:
    """Call `script` in a new fork for each `command`. Enter this before any thread has started."""
    import_module("comlad_device.script")

    class Handler(StreamRequestHandler):
        def handle(self) -> None:
            arguments, *variables = os.fsdecode(self.rfile.read()).split("\0")
            for variable in variables:
                name, _, value = variable.partition("=")
                os.environ[name] = value
            script(*json.loads(arguments))
            self.wfile.write(b"done")

    with _Server(str(address), Handler) as server:
        process = multiprocessing.get_context("fork").Process(target=server.serve_forever)
        process.start()
        try:
            yield
        finally:
            process.terminate()


def command(address: Path, *arguments: object) -> list[str]:
    """The value of [devices] command that calls the served script with these JSON values."""
    return [sys.executable, "-I", "-S", "-c", _CLIENT, str(address), json.dumps(arguments)]


class _Server(ForkingMixIn, UnixStreamServer):
    request_queue_size = 64
