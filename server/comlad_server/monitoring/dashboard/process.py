"""Start the dashboard process, and connect it to the process of the run.

The two exchange JSON lines over a socket pair. The run first sends the settings. The dashboard
then polls with an empty line, and receives `is_healthy` and `status`. The run sends a final state
when it ends; if it is killed, the socket closes without one.
"""

import json
import logging
import math
import secrets
import socket
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from ipaddress import ip_address
from pathlib import Path
from typing import Any

from comlad.config.arguments import check_address, is_loopback, split_address
from comlad.errors import Notice, log_notice
from comlad.system.addresses import advertised_host, url_host
from comlad.system.run_directory import RunDirectory
from comlad.system.tls import SERVER_IDENTITY, read_keys
from comlad_server.monitoring.side_process import SideProcess
from comlad_server.options import cannot_listen, warn_if_unreachable

logger = logging.getLogger(__name__)

_WILDCARDS = ("0.0.0.0", "[::]")
# The dashboard process gets this long after the run to serve browsers and write dashboard.html.
_SHUTDOWN_TIMEOUT_S = 60.0
# The dashboard waits this long for the run to answer a status request.
_STATUS_TIMEOUT_S = 2.0
# The minimum interval between two status requests.
_STATUS_INTERVAL_S = 0.5


class Dashboard:
    """Starts and stops the process that serves the live dashboard.

    The constructor binds the address at once, so that a port in use is reported before the run
    begins. Requests are answered only after `start`.

    Args:
        address: The HOST:PORT to listen on.
        keys: The server's certificate directory. It enables TLS if requests need a token.
        is_public: Serve without a token and without TLS, as on a loopback address.
        option: The command-line option that has set the address, for messages.

    Raises:
        ConfigError: The address is invalid or cannot be bound.
    """

    def __init__(
        self,
        address: str,
        keys: Path | None = None,
        is_public: bool = False,
        option: str = "--dashboard",
    ) -> None:
        check_address(option, address)
        self._listener = listening(address, option)
        warn_if_unreachable(option, address)

        host = address.rpartition(":")[0]
        port = self._listener.getsockname()[1]
        is_unrestricted = is_public or is_loopback(address)
        token = "" if is_unrestricted else secrets.token_urlsafe(16)
        # The cookie's name includes the port, because all ports of a host share their cookies.
        self._access = {"token": token, "cookie_name": f"comlad-{port}"}
        self._keys: Path | None = None
        if keys is not None and not is_unrestricted:
            self._keys = read_keys(keys, SERVER_IDENTITY).directory

        if host in _WILDCARDS:
            host = "localhost" if is_unrestricted else advertised_host(self._listener.family)
        elif is_unrestricted and not is_localhost_or_ip(host):
            host = url_host(self._listener)  # without a token, requests for a name are refused
        scheme = "http" if self._keys is None else "https"
        query = f"?token={token}" if token else ""
        self.url = f"{scheme}://{host}:{port}/{query}"

        self._process: SideProcess | None = None
        self._is_over = False
        self._exit_now = False

    def start(
        self,
        run: Path | None,
        root: Path | None = None,
        status: Callable[[], dict[str, Any] | None] = lambda: None,
        is_healthy: Callable[[], bool] = lambda: True,
    ) -> None:
        """Start the process; a failure, now or later, is only logged.

        Args:
            run: The directory of the live run, if any; dashboard.html is written there at the end.
            root: The directory that is searched for runs (default: the parent of `run`).
            status: Returns the live status as JSON, or None to read it from the files.
            is_healthy: Returns True while devices can connect to the run.
        """
        if root is None:
            assert run is not None
            parent = run.absolute().parent
            is_file_system_root = parent == parent.parent
            root = run if is_file_system_root else parent

        settings = {
            "root": str(root.absolute()),
            "run": None if run is None else str(run.absolute()),
            "access": self._access,
            "keys": None if self._keys is None else str(self._keys.absolute()),
        }

        owned = RunDirectory(run or root)

        def state() -> dict[str, Any]:
            return {"is_healthy": not self._is_over and is_healthy(), "status": status()}

        def answer(link: socket.socket) -> None:
            _send(link, settings)
            while link.recv(64):
                _send(link, state())
            _send(link, state() | {"exit_now": self._exit_now, "is_ours": owned.is_ours()})

        def warn(reason: str) -> None:
            """Log why the dashboard has failed.

            Warns:
                dashboard-failed: The dashboard has failed, but the run continues.
                    Fix: Start a new one with `comlad dashboard` and the run's directory.
            """
            text = f"the dashboard failed, but the run continues: {reason}"
            log_notice(logger, Notice("dashboard-failed", text))

        command = ["comlad_server.monitoring.dashboard"]
        self._process = SideProcess(command, warn, communicate=answer, sockets=[self._listener])
        self._listener.close()

    def wait(self) -> None:
        """Block until the dashboard process has exited."""
        if self._process is not None:
            self._process.wait()

    def end(self, at_once: bool = False) -> None:
        """Show the end of the run, and write dashboard.html.

        Args:
            at_once: Do not wait for a browser that is still starting.
        """
        self._listener.close()
        self._is_over = True
        self._exit_now = at_once
        if self._process is not None:
            self._process.end(_SHUTDOWN_TIMEOUT_S)

    def hurry(self) -> None:
        """Make a call of `end` that is waiting for a browser, in another thread, return early."""
        if self._process is not None and self._is_over:
            self._process.terminate()

    @contextmanager
    def served(self, run: Path | None, root: Path | None = None) -> Iterator[None]:
        """Serve while the block runs; the arguments are those of `start`."""
        self.start(run, root)
        try:
            yield
        finally:
            self.end(at_once=isinstance(sys.exception(), KeyboardInterrupt))


def _send(link: socket.socket, message: dict[str, Any]) -> None:
    link.sendall(json.dumps(message).encode() + b"\n")


class RunLink:
    """The dashboard's end of the connection to the run."""

    def __init__(self, connection: socket.socket) -> None:
        self._socket = connection
        self._lines = connection.makefile("rb")
        self.settings = json.loads(self._lines.readline())  # see `Dashboard.start`
        self.is_over = threading.Event()
        self.exit_now = True  # do not wait for a browser to show the final view
        self._state: dict[str, Any] = {"is_healthy": True, "status": None}
        self._last_request_s = -math.inf
        self._answered = threading.Event()

    def follow(self) -> None:
        """Receive the run's state until the run ends or is killed."""
        with suppress(ConnectionError):
            for line in self._lines:
                self._state |= json.loads(line)
                self._answered.set()

        if "exit_now" not in self._state:  # the run was killed before it sent its final state
            self._state["is_healthy"] = False
            if self._state["status"] is not None:
                self._state["status"] |= {"state": "stopped", "reason": "the server was killed"}
        self.exit_now = self._state.get("exit_now", True)
        self.is_over.set()

    @property
    def owns_directory(self) -> bool:
        """True if the run still had its directory at its end. A killed run cannot confirm that."""
        return bool(self._state.get("is_ours", False))

    def is_healthy(self) -> bool:
        return bool(self._fetch_state()["is_healthy"])

    def status(self) -> dict[str, Any] | None:
        """The status of the live run; None if it must be read from the files."""
        status: dict[str, Any] | None = self._fetch_state()["status"]
        return status

    def _fetch_state(self) -> dict[str, Any]:
        # Requests are rate-limited, so that a flood of HTTP requests cannot slow down the run.
        # Between two requests, the previous answer is returned.
        now = time.monotonic()
        if now >= self._last_request_s + _STATUS_INTERVAL_S and not self.is_over.is_set():
            self._last_request_s = now
            self._answered.clear()
            with suppress(OSError):  # the run has just ended
                self._socket.sendall(b"\n")
                self._answered.wait(_STATUS_TIMEOUT_S)
        return self._state


def listening(address: str, option: str = "--dashboard") -> socket.socket:
    """Create a socket that listens on HOST:PORT, or raise ConfigError."""
    host, port = split_address(address)
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    try:
        return socket.create_server((host, port), family=family, backlog=128)
    except OSError as error:
        raise cannot_listen(option, address) from error


def is_localhost_or_ip(host: str) -> bool:
    """Return True if a Host header is localhost or an IP address, with or without a port."""
    name = host
    if not host.endswith("]"):  # otherwise it is an IPv6 address without a port
        name = host.rpartition(":")[0] or host
    with suppress(ValueError):
        ip_address(name.removeprefix("[").removesuffix("]"))
        return True
    return name.lower() == "localhost"
