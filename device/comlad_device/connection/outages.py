"""Continue a transfer soon after an outage, even if a kernel cannot limit TCP's backoff.

While a transfer is stalled, the device opens test connections to the server. If these fail and then
succeed, the link has returned. If the transfer does not continue, its sender is still backing off.
The device then closes the connection, and resumes the transfer on a new one.

A server that is merely busy accepts every test connection, so it never causes a reconnection.
"""

import asyncio
import logging
import socket
from collections.abc import Callable
from contextlib import suppress

from comlad.system.tcp import TcpCounter, normalize_address

logger = logging.getLogger(__name__)

# The time for a test connection, and for a sender with a limited backoff to continue.
_MIN_PATIENCE_S = 1.2
_PATIENCE_ROUND_TRIPS = 4
# A single test connection may fail because of packet loss.
_FAILED_TESTS_PER_OUTAGE = 2
# A link may deliver its queued packets after an outage, so one sign of progress proves nothing.
_CHECKS_AFTER_OUTAGE = 3
# The checks between two test connections to a server that is reachable.
_CHECKS_BETWEEN_TESTS = 3


class TcpLink:
    """Observes a TCP connection to the server or a proxy. Each call takes about a second at most.

    Args:
        tcp: The connection.
        is_downloading: Returns True if only a part of a message from the server has arrived.
    """

    def __init__(self, tcp: TcpCounter, is_downloading: Callable[[], bool]) -> None:
        self._tcp = tcp
        self._is_downloading = is_downloading
        round_trip_s = tcp.read().min_rtt_us / 1e6
        self._patience_s = max(_MIN_PATIENCE_S, _PATIENCE_ROUND_TRIPS * round_trip_s)

    async def stalls(self) -> bool:
        """Watch the connection, and return True if an unfinished transfer makes no progress."""
        transferred = self._tcp.transferred()
        had_transfer = self._has_transfer()
        await asyncio.sleep(self._patience_s)
        return had_transfer and self._tcp.transferred() == transferred

    async def is_reachable(self) -> bool:
        """Return True if the peer accepts a new connection."""
        with suppress(OSError):  # which includes TimeoutError
            host, port, *_ = self._tcp.socket.getpeername()
            async with asyncio.timeout(self._patience_s):
                _, writer = await asyncio.open_connection(normalize_address(host), port)
            writer.close()
            return True
        return False

    def _has_transfer(self) -> bool:
        info = self._tcp.read()
        is_in_flight = info.sent_once > info.acknowledged
        return is_in_flight or info.unsent > 0 or self._is_downloading()


async def wait_until_stuck(link: TcpLink) -> None:
    """Return once a transfer remains stalled although an outage has ended."""
    while True:
        if not await _stalls_throughout(link, _CHECKS_BETWEEN_TESTS):
            continue
        if await _failed_tests(link) < _FAILED_TESTS_PER_OUTAGE:
            continue
        for _ in range(_CHECKS_AFTER_OUTAGE):
            if await link.stalls():
                return


async def _stalls_throughout(link: TcpLink, checks: int) -> bool:
    for _ in range(checks):
        if not await link.stalls():
            return False
    return True


async def _failed_tests(link: TcpLink) -> int:
    """Test the link until it works, and return the number of failures.

    The tests also end if the transfer continues, because a firewall may refuse new connections.
    """
    failures = 0
    while await _is_down(link):
        failures += 1
    return failures


async def _is_down(link: TcpLink) -> bool:
    """Return True if a test connection fails, and the transfer stalls in the meantime."""
    watching = asyncio.create_task(link.stalls())
    try:
        return not await link.is_reachable() and await watching
    finally:
        watching.cancel()


async def recover_from_outages(tcp: TcpCounter, is_downloading: Callable[[], bool]) -> None:
    """Watch a connection until cancelled, and close it if it is stuck; see `TcpLink`."""
    await wait_until_stuck(TcpLink(tcp, is_downloading))
    logger.info("the link is back, but the transfer has not continued; reconnecting")
    with suppress(OSError):
        tcp.socket.shutdown(socket.SHUT_RDWR)
