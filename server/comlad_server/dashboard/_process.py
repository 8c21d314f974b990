"""The process that serves the page, and its connection to the process of the run.

A socket pair carries lines. The first has the settings of the page. When somebody looks, the page
sends an empty line, and gets an object with `is_healthy` and `status`. The last such object comes
after the end of the run. If the run is killed, the socket is closed without it.
"""

import json
import logging
import math
import secrets
import signal
import socket
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import asdict, dataclass
from functools import partial
from pathlib import Path
from typing import Any

from comlad.config import SERVER, check_address, is_loopback, read_keys
from comlad.errors import ConfigError
from comlad_server.dashboard._access import is_address
from comlad_server.side_process import SideProcess

logger = logging.getLogger(__name__)

_WILDCARDS = ("0.0.0.0", "[::]")
# Connections that may wait to be accepted.
_WAITING_CONNECTIONS = 128
# The longest time for the end: a slow browser, and the file page.html of a run with many rounds.
_END_S = 60.0
# How long the page waits for a status, and the shortest time between two requests for it.
_ANSWER_S, _INTERVAL_S = 2.0, 0.5


@dataclass(frozen=True, slots=True)
class PageSettings:
    """The settings of the process that serves the page.

    Args:
        root: The directory with all runs that are shown.
        run: The directory of the run in progress; empty: none.
        token: What a URL must have; empty: everyone who can connect may read.
        cookie: The name of the cookie with the token.
        keys: The directory of the server's keys; empty: no TLS.
    """

    root: str
    run: str
    token: str
    cookie: str
    keys: str


class Dashboard:
    """The page at an address, which is bound at once. `start` begins to serve it.

    Args:
        address: HOST:PORT; port 0: any free port.
        keys: The directory of the server's keys, for an address that is not loopback.
        is_public: Whether everyone who can connect may read, without token and TLS.

    Raises:
        ConfigError: The address cannot be listened on, or a key is missing.
    """

    def __init__(self, address: str, keys: Path | None = None, is_public: bool = False) -> None:
        check_address("--page", address)
        self._listener = listening(address)
        host, port = address.rpartition(":")[0], self._listener.getsockname()[1]
        is_open = is_public or is_loopback(address)
        self._token = "" if is_open else secrets.token_urlsafe(16)
        self._cookie = f"comlad-{port}"  # browsers have the same cookies for all ports of a host
        self._keys = None if is_open or keys is None else read_keys(keys, SERVER).directory
        if host in _WILDCARDS or (is_open and not is_address(host)):
            host = "localhost" if is_open else socket.gethostname()
        scheme = "http" if self._keys is None else "https"
        self.url = f"{scheme}://{host}:{port}/{self._token and f'?token={self._token}'}"
        self._process: SideProcess | None = None
        self._is_over = self._is_hurried = False

    def start(
        self,
        run: Path | None,
        root: Path | None = None,
        status: Callable[[], dict[str, Any] | None] = lambda: None,
        is_healthy: Callable[[], bool] = lambda: True,
    ) -> None:
        """Start the process. If that fails, or the process does later, there is a warning.

        Args:
            run: The directory of the run in progress, which gets a page.html at its end, if any.
            root: The directory with all runs that are shown; None: that with the run's.
            status: Returns the status of this run as JSON; None: it is read from the files.
            is_healthy: Whether devices can connect, for /health.
        """
        if root is None:
            assert run is not None
            parent = run.absolute().parent
            root = run if parent == parent.parent else parent  # not the root of the file system
        settings = PageSettings(
            root=str(root.absolute()),
            run="" if run is None else str(run.absolute()),
            token=self._token,
            cookie=self._cookie,
            keys="" if self._keys is None else str(self._keys.absolute()),
        )

        def state() -> dict[str, Any]:
            return {"is_healthy": not self._is_over and is_healthy(), "status": status()}

        def answer(link: socket.socket) -> None:
            _send(link, asdict(settings))
            while link.recv(64):
                _send(link, state())
            _send(link, state() | {"is_hurried": self._is_hurried})

        warn = partial(logger.warning, "the page failed, which does not matter to the run: %s")
        listener = self._listener.fileno()
        self._process = SideProcess(["comlad_server.dashboard", str(listener)], warn, answer, [listener])
        self._listener.close()

    def wait(self) -> None:
        """Wait until the process has failed."""
        if self._process is not None:
            self._process.wait()

    def end(self, at_once: bool = False) -> None:
        """Let open pages show the end of the run, and wait until page.html is written.

        Args:
            at_once: Do not wait for a browser that has just been opened.
        """
        self._listener.close()
        self._is_over, self._is_hurried = True, at_once
        if self._process is not None:
            self._process.end(_END_S)

    def hurry(self) -> None:
        """Wait no longer in `end`, which another thread has called."""
        if self._process is not None and self._is_over:
            self._process.kill(signal.SIGTERM)

    @contextmanager
    def served(self, run: Path | None, root: Path | None = None) -> Iterator[None]:
        """Serve the page while the block runs. The arguments are those of `start`."""
        self.start(run, root)
        try:
            yield
        finally:
            self.end(at_once=isinstance(sys.exception(), KeyboardInterrupt))


def _send(link: socket.socket, message: dict[str, Any]) -> None:
    link.sendall(json.dumps(message).encode() + b"\n")


class RunLink:
    """The connection to the run, in the process of the page.

    Args:
        connection: To the process of the run.
    """

    def __init__(self, connection: socket.socket) -> None:
        self._socket, self._lines = connection, connection.makefile("rb")
        self.settings = PageSettings(**json.loads(self._lines.readline()))
        self.is_over = threading.Event()
        self.is_hurried = True  # whether not to wait for a browser after the run
        self._state: dict[str, Any] = {"is_healthy": True, "status": None}
        self._answers, self._asked_s = 0, -math.inf
        self._answered = threading.Condition()

    def follow(self) -> None:
        """Take answers until the run is over."""
        with suppress(ConnectionError):
            for line in self._lines:
                with self._answered:
                    self._state |= json.loads(line)
                    self._answers += 1
                    self._answered.notify_all()
        if "is_hurried" not in self._state:  # killed
            self._state["is_healthy"] = False
            if self._state["status"] is not None:
                self._state["status"] |= {"state": "stopped", "reason": "the server was killed"}
        self.is_hurried = self._state.get("is_hurried", True)
        self.is_over.set()

    def is_healthy(self) -> bool:
        """Whether devices can connect."""
        return bool(self._ask()["is_healthy"])

    def status(self) -> dict[str, Any] | None:
        """The status of the run in progress; None if it must be read from the files."""
        status: dict[str, Any] | None = self._ask()["status"]
        return status

    def _ask(self) -> dict[str, Any]:
        with self._answered:
            now = time.monotonic()
            # Not at every request: the run must not answer thousands a second.
            if now >= self._asked_s + _INTERVAL_S and not self.is_over.is_set():
                before, self._asked_s = self._answers, now
                with suppress(OSError):  # the run is over at this moment
                    self._socket.sendall(b"\n")
                    self._answered.wait_for(lambda: self._answers != before, _ANSWER_S)
            return self._state


def listening(address: str) -> socket.socket:
    """A socket that listens on HOST:PORT; raises ConfigError if that is impossible."""
    host, _, port = address.rpartition(":")
    host = host.strip("[]")
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    try:
        return socket.create_server((host, int(port)), family=family, backlog=_WAITING_CONNECTIONS)
    except OSError as error:
        raise ConfigError(
            f"--page {address}: the port is in use, or the address is not this machine's"
        ) from error
