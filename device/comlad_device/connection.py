"""Connect to a server again and again, with growing pauses and a log of what is in the way.

Each attempt has a new channel, so that the name is resolved and the keys are read anew. Keys that
do not fit end a process that was never admitted, since its options are wrong. Once it was, the
server has changed and may change back: the process keeps trying, as after all other failures.
"""

import asyncio
import logging
import math
import random
import re
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from time import monotonic
from typing import Any

import grpc
import grpc.aio

from comlad.config import SERVER_NAME, Keys, read_keys
from comlad.errors import ConfigError
from comlad.process.grpc_settings import KEEPALIVE_S
from comlad_device._diagnosis import Cause, Failure, explain_failure, is_error_page
from comlad_device._proxy import proxy_for

__all__ = ["Connector", "NoServerError", "ServerRefusedError", "is_transient"]

logger = logging.getLogger(__name__)

# Pauses between attempts; each is stretched by up to 2, so that not all devices come at once.
_FIRST_PAUSE_S, _LONGEST_PAUSE_S = 0.2, 4.0
# The longest while nothing listens: attempts then cost the server nothing, and it waits for them.
_ABSENT_PAUSE_S = 0.5
# Pauses begin anew after a connection that has lasted as long.
_STABLE_S = 2.0
# The time between two lines about the same failure.
_REPEAT_S = 60.0

# The largest message is Welcome, with a key and an id for each device; rounds come in chunks.
_MAX_RECEIVED_BYTES = 2**24
_OPTIONS: list[tuple[str, Any]] = [
    ("grpc.max_receive_message_length", _MAX_RECEIVED_BYTES),
    ("grpc.max_send_message_length", -1),
    # One TCP connection for each channel: the server limits the calls on a connection, and
    # counts its bytes.
    ("grpc.use_local_subchannel_pool", 1),
    # Despite its name the time limit of an attempt; that of the server for a handshake.
    ("grpc.min_reconnect_backoff_ms", 10_000),
    # By default pings cease on a stream that waits for a round.
    ("grpc.http2.max_pings_without_data", 0),
]

_UNEXPLAINED = Failure(Cause.ROUTE, "a program accepts connections there, but does not speak gRPC")


class ServerRefusedError(Exception):
    """The server refused the devices, or its messages are invalid; retrying does not help."""


class NoServerError(Exception):
    """The server could not be reached within the time given."""


class Connector:
    """Opens one channel to a server after the other; the caller tells how each has fared.

    Args:
        server: HOST:PORT.
        keys: Directory with the keys for TLS; None: no TLS.
        connect_timeout_s: Seconds to try, from the start or from the loss of a connection; None: no limit.
        keepalive_s: Seconds between pings on an idle connection.

    Raises:
        ConfigError: The environment names a proxy by an invalid URL.
    """

    def __init__(
        self,
        server: str,
        keys: Path | None = None,
        connect_timeout_s: float | None = None,
        keepalive_s: float = KEEPALIVE_S,
    ) -> None:
        self._server, self._directory, self._connect_timeout_s = server, keys, connect_timeout_s
        self._proxy = proxy = proxy_for(server)
        self._options = [
            *_OPTIONS,
            ("grpc.keepalive_time_ms", round(1000 * keepalive_s)),
            ("grpc.enable_http_proxy", 0) if proxy is None else ("grpc.http_proxy", proxy.url),
        ]
        self._was_admitted = self._is_admitted = False  # ever, and on the latest channel
        self._since = monotonic()  # the last change of `_is_admitted`
        self._pause_s = 0.0
        self._reason = self._no_answer = "no answer" + (f" through {proxy}" if proxy else "")
        self._logged: dict[str, float] = {}  # the time of the last line, by failure

    @asynccontextmanager
    async def connected(self) -> AsyncIterator[grpc.aio.Channel]:
        """Open a channel; waits until the server can be reached.

        Raises:
            ServerRefusedError: One end rejects the other's certificate, or only one uses TLS.
            NoServerError: The process was not admitted within `connect_timeout_s`.
            ConfigError: The keys cannot be read, or are invalid.
        """
        limit = self._connect_timeout_s
        try:
            async with asyncio.timeout(limit and limit - (monotonic() - self._since)):
                channel = await self._connect()
        except TimeoutError as error:
            reason = f"no server at {self._server} for {limit:g} seconds: {self._reason}"
            raise NoServerError(reason) from error
        async with channel:
            yield channel

    def admitted(self) -> None:
        """Note that the server serves this process on the open channel."""
        if not self._is_admitted:
            self._was_admitted = self._is_admitted = True
            self._since, self._reason, self._logged = monotonic(), self._no_answer, {}

    def failed(self, reason: str) -> None:
        """Note and log that a call on the latest channel has failed; the next follows a pause."""
        if is_error_page(reason):
            reason = f"a balancer responds with an HTTP error; see its log ({reason})"
        if self._is_admitted:
            logger.warning("connection to the server lost (%s); reconnecting", reason)
            if monotonic() - self._since >= _STABLE_S:
                self._pause_s = 0.0
            self._is_admitted, self._since = False, monotonic()
        else:
            self._log(f"not admitted at {self._server} yet", reason)
        self._lengthen_pause(_LONGEST_PAUSE_S)

    async def _connect(self) -> grpc.aio.Channel:
        was_unexplained = False
        while True:
            await asyncio.sleep(self._pause_s * random.uniform(1, 2))
            try:
                keys = None if self._directory is None else read_keys(self._directory)
                if (channel := await self._attempt(keys)) is not None:
                    return channel
                failure = await asyncio.to_thread(explain_failure, self._server, keys, self._proxy)
            except ConfigError as error:
                if not self._was_admitted:
                    raise
                self.failed(str(error))  # the keys may be being replaced
                continue
            # If nothing is found once, the server has started between the attempt and now.
            if failure is not None or was_unexplained:
                self._report(failure or _UNEXPLAINED)
            was_unexplained = failure is None

    async def _attempt(self, keys: Keys | None) -> grpc.aio.Channel | None:
        """Try once to connect; None if that fails."""
        async with AsyncExitStack() as stack:
            channel = await stack.enter_async_context(self._new_channel(keys))
            while (state := channel.get_state(True)) != grpc.ChannelConnectivity.READY:
                if state == grpc.ChannelConnectivity.TRANSIENT_FAILURE:
                    return None
                await channel.wait_for_state_change(state)
            stack.pop_all()
        return channel

    def _new_channel(self, keys: Keys | None) -> grpc.aio.Channel:
        target = f"dns:///{self._server}"  # else a host with the name "unix" would be a scheme
        if keys is None:
            return grpc.aio.insecure_channel(target, self._options)
        credentials = grpc.ssl_channel_credentials(keys.ca, keys.key, keys.certificate)
        name = ("grpc.ssl_target_name_override", SERVER_NAME)
        return grpc.aio.secure_channel(target, credentials, [*self._options, name])

    def _report(self, failure: Failure) -> None:
        """Log a failed attempt; raises ServerRefusedError if there is to be no other."""
        if failure.cause < Cause.DATES:
            self._log(f"no server at {self._server} yet", failure.reason)
        elif failure.cause is Cause.DATES or self._was_admitted:
            self._log(f"not admitted at {self._server} yet", f"UNAUTHENTICATED: {failure.reason}")
        else:
            raise ServerRefusedError(f"UNAUTHENTICATED: {failure.reason}")
        self._lengthen_pause(_ABSENT_PAUSE_S if failure.cause is Cause.ABSENT else _LONGEST_PAUSE_S)

    def _log(self, state: str, reason: str) -> None:
        self._reason, now = reason, monotonic()
        failure = re.sub(r"\d+", "", reason)  # without times and ports, which change
        if now - self._logged.get(failure, -math.inf) >= _REPEAT_S:
            self._logged[failure] = now
            logger.warning("%s: %s; trying again", state, reason, extra={"reason": reason})

    def _lengthen_pause(self, longest_s: float) -> None:
        self._pause_s = min(max(2 * self._pause_s, _FIRST_PAUSE_S), longest_s)


def is_transient(error: grpc.aio.AioRpcError) -> bool:
    """Tell whether a call that has failed may succeed on a new connection."""
    return is_error_page(str(error.details())) or error.code() in (
        grpc.StatusCode.UNAVAILABLE,
        grpc.StatusCode.CANCELLED,
        grpc.StatusCode.INTERNAL,  # a proxy has reset the stream
    )
