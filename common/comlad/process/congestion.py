"""Choose the TCP congestion control algorithm of connections to other hosts.

Cubic, the default of most systems, takes every lost packet as a sign of congestion, and is
therefore slow on lossy links. BBR measures the rate instead (Cardwell et al., ACM Queue 2016).
"""

import argparse
import errno
import socket
import sys

from comlad.config import is_loopback
from comlad.errors import ConfigError
from comlad.process.tcp import TcpCounter

AUTO, SYSTEM = "auto", "system"
# Without this limit the kernel accepts megabytes, which delay later messages on a slow link, and
# are still sent after a run has counted its bytes.
_MAX_UNSENT_BYTES = 2**16
# Below this round-trip time, cubic recovers from loss quickly. On a virtual link without a rate
# limit, BBR's pacing and the limit on unsent bytes made transfers 1.6 to 3 times as long.
_LAN_RTT_US = 1000


class CongestionControl:
    """Applies the --congestion option; raises ConfigError if it names an unavailable algorithm."""

    def __init__(self, choice: str = AUTO) -> None:
        self._choice = choice
        self.warnings: list[str] = []  # why "auto" could not select BBR; at most one entry
        if choice not in (AUTO, SYSTEM):
            with socket.socket() as probe:
                if problem := _select(choice, probe):
                    message = f"--congestion {choice} is unavailable: {problem}"
                    raise ConfigError(message, key="--congestion", code="unavailable")

    def apply(self, tcp: TcpCounter | None, address: str) -> str | None:
        """Tune the connection to HOST:PORT, and return a warning on the first failure."""
        is_far = not is_loopback(address)
        if tcp and (is_far := tcp.is_remote and tcp.read().min_rtt_us >= _LAN_RTT_US):
            tcp.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NOTSENT_LOWAT, _MAX_UNSENT_BYTES)
        if self._choice == SYSTEM or (self._choice == AUTO and not is_far):
            return None
        name = "bbr" if self._choice == AUTO else self._choice
        problem = _select(name, None if tcp is None else tcp.socket)
        if problem is None or self.warnings:
            return None
        effect = f"cannot use TCP congestion control {name}, so packet loss slows transfers"
        self.warnings.append(f"{effect}: {problem}, or pass --congestion system")
        return self.warnings[0]


def _select(name: str, connection: socket.socket | None) -> str | None:
    """Set the algorithm of a socket; if that fails, return the problem and its fix."""
    if sys.platform != "linux":
        return "only Linux lets a program choose the algorithm; use a Linux host"
    try:
        if connection is not None:  # otherwise it has already closed, or is shared
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, name.encode())
    except OSError as error:
        if error.errno == errno.EPERM:
            return "it is not allowed; add it to the sysctl net.ipv4.tcp_allowed_congestion_control"
        return f"the kernel does not provide it; run sudo modprobe tcp_{name} on the host"
    return None


def add_congestion_option(parser: argparse.ArgumentParser) -> None:
    text = (
        "TCP congestion control for the data that this program sends: 'auto' selects BBR for peers "
        "at least 1 ms away, 'system' keeps the system's default, and a name such as 'cubic' "
        "selects that algorithm (default: %(default)s)"
    )
    parser.add_argument("--congestion", default=AUTO, metavar="NAME", help=text)
