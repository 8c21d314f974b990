"""Start scripts by forking a process that has already loaded comlad and the data (POSIX only).

Starting Python anew for each site would take several times as long as the training. A device's
command therefore only sends its environment and its scenario to the fork server, and waits.
"""

import json
import multiprocessing
import os
import sys
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from importlib import import_module
from pathlib import Path
from socketserver import ForkingMixIn, StreamRequestHandler, UnixStreamServer

from bench.broken_sites.scenarios import Scenario, dataset
from bench.broken_sites.script import train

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


class _Server(ForkingMixIn, UnixStreamServer):
    request_queue_size = 64


class _Handler(StreamRequestHandler):
    def handle(self) -> None:
        scenario, *variables = os.fsdecode(self.rfile.read()).split("\0")
        for variable in variables:
            name, _, value = variable.partition("=")
            os.environ[name] = value
        train(Scenario(*json.loads(scenario)))
        self.wfile.write(b"done")


@contextmanager
def serving(address: Path, scenarios: Iterable[Scenario]) -> Iterator[None]:
    """Run the fork server on a Unix socket. Call this before any thread has started."""
    import_module("comlad_device.script")
    for scenario in scenarios:
        dataset(scenario.task)

    with _Server(str(address), _Handler) as server:
        process = multiprocessing.get_context("fork").Process(target=server.serve_forever)
        process.start()
        try:
            yield
        finally:
            process.terminate()


def command(address: Path, scenario: Scenario) -> list[str]:
    """The value of [devices] command for the sites of a scenario."""
    return [sys.executable, "-I", "-S", "-c", _CLIENT, str(address), json.dumps(scenario)]
