"""Limit TCP's retransmission backoff, so that a transfer continues soon after an outage.

TCP doubles its retransmission timeout after each failed attempt, up to two minutes. On a link with
repeated outages, all later attempts can fall into those outages. Since Linux 6.15, the socket
option TCP_RTO_MAX_MS limits the timeout of one connection.
"""

import asyncio
import socket
from collections import deque
from contextlib import suppress
from statistics import median_low

from comlad.system.tcp import TcpCounter, TcpInfo

# From include/uapi/linux/tcp.h; not every build of Python exports them.
_TCP_USER_TIMEOUT = 18
_TCP_RTO_MAX_MS = 44
# The range that the kernel accepts.
_MIN_LIMIT_MS = 1_000
_MAX_LIMIT_MS = 120_000
# A limit near the round-trip time would retransmit packets that are only waiting in a long queue.
_ROUND_TRIPS = 4
_CHECK_S = 1.0
_SAMPLE_COUNT = 9


class BackoffLimit:
    """Derives the longest retransmission timeout from a connection's usual round-trip time.

    A link may deliver its queued packets after an outage. The kernel then takes the whole outage
    for a round trip, so its latest estimate is not reliable.
    """

    def __init__(self) -> None:
        self._samples_us: deque[int] = deque(maxlen=_SAMPLE_COUNT)
        self._acknowledged = -1

    def update(self, info: TcpInfo) -> int:
        """Take the connection's current state, and return the limit in milliseconds."""
        if info.acknowledged != self._acknowledged:  # otherwise the estimate is not new
            self._acknowledged = info.acknowledged
            self._samples_us.append(info.rtt_us)

        limit_ms = _ROUND_TRIPS * median_low(self._samples_us) // 1000
        return min(max(limit_ms, _MIN_LIMIT_MS), _MAX_LIMIT_MS)


async def keep_backoff_limited(tcp: TcpCounter) -> None:
    """Limit a connection's retransmission timeout until cancelled, if the kernel supports that."""
    limit = BackoffLimit()
    with suppress(OSError):  # an older kernel, or a closed connection
        while True:
            # Without a user timeout, the kernel gives up after 15 attempts, which would then take
            # only 15 s. gRPC sets the user timeout to --max-outage.
            user_timeout_ms = tcp.socket.getsockopt(socket.IPPROTO_TCP, _TCP_USER_TIMEOUT)
            if user_timeout_ms > 0:
                limit_ms = limit.update(tcp.read())
                tcp.socket.setsockopt(socket.IPPROTO_TCP, _TCP_RTO_MAX_MS, limit_ms)
            await asyncio.sleep(_CHECK_S)
