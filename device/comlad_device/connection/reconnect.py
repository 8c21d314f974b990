"""Connect and reconnect to the server with exponential backoff, logging why attempts fail.

Each attempt uses a new channel, so the host name is resolved and the keys are read again.

A certificate mismatch is fatal only if the server has never admitted this process, because the
process's options must then be wrong. After an admission, a mismatch means that the server has
changed. It may change back, so the process keeps trying.
"""

import asyncio
import logging
import math
import random
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager, closing, suppress
from dataclasses import dataclass, field
from pathlib import Path
from time import monotonic
from types import ModuleType
from typing import Any

import grpc
import grpc.aio

from comlad.config.arguments import split_address
from comlad.errors import ConfigError, Notice, log_notice
from comlad.system import grpc_settings
from comlad.system.tcp import CongestionControl, ConnectionIndex, TcpCounter
from comlad.system.tcp_backoff import keep_backoff_limited
from comlad.system.tls import SERVER_NAME, TlsCredentials, read_keys
from comlad.v1 import training_pb2 as pb
from comlad_device.connection.diagnosis import (
    Cause,
    ConnectionFailure,
    explain_failure,
    is_error_page,
)
from comlad_device.connection.outages import recover_from_outages
from comlad_device.connection.proxy import proxy_for

logger = logging.getLogger(__name__)

# The backoff range. Jitter multiplies each pause by 1 to 2, so devices do not retry in lockstep.
_FIRST_PAUSE_S = 0.2
_LONGEST_PAUSE_S = 4.0
_ABSENT_PAUSE_S = 0.5  # the longest pause while nothing listens, since retries are then cheap
_STABLE_S = 2.0  # a connection that lasts this long resets the backoff
_SINGLE_CALL_S = 10.0  # the time limit of `call_once`
_LOG_INTERVAL_S = 60.0  # the minimum interval between log lines about the same failure

# Rounds arrive in chunks, so the largest message is Welcome, with a key and an ID per device.
_MAX_RECEIVED_BYTES = 2**24
# The server may send this much per round trip. It equals the largest send buffer that Linux grants
# by default, so a larger window would only cost memory.
_WINDOW_BYTES = 2**22
_OPTIONS: list[tuple[str, Any]] = [
    ("grpc.max_receive_message_length", _MAX_RECEIVED_BYTES),
    ("grpc.max_send_message_length", -1),
    # Give each channel its own TCP connection: the server limits and counts per connection.
    ("grpc.use_local_subchannel_pool", 1),
    # Despite its name, this is the timeout of an attempt. It matches the server's TLS timeout.
    ("grpc.min_reconnect_backoff_ms", 10_000),
    # Fix the flow-control window. gRPC adapts it with pings, whose number per round depends on the
    # round's duration. A slow attacker could then raise the traffic of the honest devices.
    ("grpc.http2.bdp_probe", 0),
    ("grpc.http2.lookahead_bytes", _WINDOW_BYTES),
    ("grpc.http2.max_frame_size", 2**22),
    # By default, pings stop while a stream is waiting for a round.
    ("grpc.http2.max_pings_without_data", 0),
]

_UNEXPLAINED = ConnectionFailure(Cause.ROUTE, "the program at this address does not speak gRPC")
SERVICE = pb.DESCRIPTOR.services_by_name["TrainingService"]
_REPORT_METHOD = f"/{SERVICE.full_name}/ReportRetransmissions"


class ServerRefusedError(Exception):
    """The server refused the devices, or its messages are invalid; retrying does not help."""


class NoServerError(Exception):
    """The server could not be reached within the connection timeout."""


@dataclass
class Connector:
    """Opens one channel after another to a server, with pauses between failed attempts.

    The caller reports the outcome on each channel by calling `admitted` or `failed`.
    """

    server: str
    keys: Path | None = None  # the directory with the TLS keys; None disables TLS
    connect_timeout_s: float | None = None  # None keeps trying forever
    keepalive_s: float = grpc_settings.KEEPALIVE_S
    max_outage_s: float = grpc_settings.MAX_OUTAGE_S
    congestion: CongestionControl = field(default_factory=CongestionControl)
    server_start_s: float = 120.0  # until then, an absent server may just be starting slowly

    def __post_init__(self) -> None:
        self._proxy = proxy_for(self.server)
        pings = grpc_settings.keepalive_options(self.keepalive_s, self.max_outage_s)
        self._options = [*_OPTIONS, *pings]
        if self._proxy is None:
            self._options.append(("grpc.enable_http_proxy", 0))
            self._no_answer = "no answer"
        else:
            self._options.append(("grpc.http_proxy", self._proxy.url))
            self._no_answer = f"no answer through {self._proxy}"

        # The byte counts of the previous connection, as fields of a retransmission report.
        self._previous_connection: dict[str, int] = {}
        self._was_admitted = False  # on any channel so far
        self._is_admitted = False  # on the current channel
        self._admission_changed_s = monotonic()  # when `_is_admitted` last changed
        self._pause_s = 0.0
        self._reason = self._no_answer  # why the latest attempt failed
        self._logged: dict[object, float] = {}  # when each kind of failure was last logged

    @asynccontextmanager
    async def connected(
        self, is_downloading: Callable[[], bool] = lambda: False
    ) -> AsyncIterator[grpc.aio.Channel]:
        """Open a channel, waiting until the server is reachable.

        Args:
            is_downloading: Returns True if only a part of a message from the server has arrived.

        Raises:
            ServerRefusedError: A certificate was rejected, or only one side uses TLS.
            NoServerError: The process was not admitted within `connect_timeout_s`.
            ConfigError: The keys cannot be read, or are invalid.
        """
        limit = self.connect_timeout_s
        remaining_s = limit
        if limit:
            remaining_s = limit - (monotonic() - self._admission_changed_s)
        try:
            async with asyncio.timeout(remaining_s):
                channel = await self._connect()
        except TimeoutError as error:
            reason = f"no server at {self.server} for {limit:g} seconds: {self._reason}"
            raise NoServerError(reason) from error
        async with channel, self._tuned(channel, is_downloading):
            yield channel

    def call_once(self, method: str, request: bytes) -> None:
        """Make one blocking call on a connection of its own, without an event loop or retries.

        Raises:
            NoServerError: The call has failed.
            ConfigError: The keys cannot be read, or are invalid.
        """
        keys = None if self.keys is None else read_keys(self.keys)
        with self._new_channel(keys, grpc) as channel:
            call = channel.unary_unary(f"/{SERVICE.full_name}/{method}")
            try:
                call(request, timeout=_SINGLE_CALL_S)
            except grpc.RpcError as error:
                raise NoServerError(f"{error.code().name}: {error.details()!r:.200}") from error

    def admitted(self) -> None:
        """Record that the server has admitted this process on the current channel."""
        if not self._is_admitted:
            self._was_admitted = True
            self._is_admitted = True
            self._admission_changed_s = monotonic()
            self._reason = self._no_answer
            self._logged = {}

    def limit_wait(self, seconds: float) -> None:
        """Lower `connect_timeout_s` to `seconds`, unless it is already shorter."""
        self.connect_timeout_s = min(self.connect_timeout_s or seconds, seconds)

    def failed(self, reason: str, kind: object = None) -> None:
        """Record a failed call. Its log line is rate-limited per `kind` (default: the reason)."""
        if is_error_page(reason):
            reason = f"a load balancer returned an HTTP error; check its log ({reason})"
        if self._is_admitted:
            advice = "if this happens in every round, lower --keepalive"
            _warn(f"connection to the server lost ({reason}); reconnecting; {advice}", reason)
            if monotonic() - self._admission_changed_s >= _STABLE_S:
                self._pause_s = 0.0
            self._is_admitted = False
            self._admission_changed_s = monotonic()
        else:
            self._log(f"not admitted at {self.server} yet", reason, kind)
        self._lengthen_pause(_LONGEST_PAUSE_S)

    async def _connect(self) -> grpc.aio.Channel:
        was_unexplained = False
        while True:
            await asyncio.sleep(self._pause_s * random.uniform(1, 2))
            try:
                keys = None if self.keys is None else read_keys(self.keys)
                channel = await self._attempt(keys)
                if channel is not None:
                    return channel
                failure = await asyncio.to_thread(explain_failure, self.server, keys, self._proxy)
            except ConfigError as error:
                if not self._was_admitted:
                    raise
                self.failed(str(error))  # someone may be replacing the keys
                continue

            # One unexplained failure is normal: the server may have started since the attempt.
            if failure is not None or was_unexplained:
                self._record(failure or _UNEXPLAINED)
            was_unexplained = failure is None

    async def _attempt(self, keys: TlsCredentials | None) -> grpc.aio.Channel | None:
        """Try once to open a channel; None if it cannot connect."""
        channel: grpc.aio.Channel = self._new_channel(keys, grpc.aio)
        async with AsyncExitStack() as close_on_failure:
            await close_on_failure.enter_async_context(channel)
            while True:
                state = channel.get_state(try_to_connect=True)
                if state == grpc.ChannelConnectivity.READY:
                    break
                if state == grpc.ChannelConnectivity.TRANSIENT_FAILURE:
                    return None
                await channel.wait_for_state_change(state)
            close_on_failure.pop_all()
        return channel

    def _new_channel(self, keys: TlsCredentials | None, api: ModuleType) -> Any:
        """Create a channel with `grpc` or `grpc.aio`, which have the same functions."""
        target = f"dns:///{self.server}"  # otherwise, a host named "unix" is parsed as a scheme
        if keys is None:
            return api.insecure_channel(target, self._options)
        credentials = grpc.ssl_channel_credentials(keys.ca, keys.key, keys.certificate)
        if keys.machine_secret is not None:  # every call then has an "authorization" header
            secret = grpc.access_token_call_credentials(keys.machine_secret)
            credentials = grpc.composite_channel_credentials(credentials, secret)
        name = ("grpc.ssl_target_name_override", SERVER_NAME)
        return api.secure_channel(target, credentials, [*self._options, name])

    def _record(self, failure: ConnectionFailure) -> None:
        """Log a failed attempt, or raise ServerRefusedError if retrying cannot help."""
        is_unreachable = failure.cause < Cause.DATES
        if is_unreachable:
            waited_s = monotonic() - self._admission_changed_s
            may_be_starting = not self._was_admitted and waited_s < self.server_start_s
            is_expected = may_be_starting and failure.cause in (Cause.NAME, Cause.ABSENT)
            self._log(f"no server at {self.server} yet", failure.reason, is_expected=is_expected)
        elif failure.cause is Cause.DATES or self._was_admitted:
            self._log(f"not admitted at {self.server} yet", f"UNAUTHENTICATED: {failure.reason}")
        else:
            raise ServerRefusedError(f"UNAUTHENTICATED: {failure.reason}")
        self._lengthen_pause(_ABSENT_PAUSE_S if failure.cause is Cause.ABSENT else _LONGEST_PAUSE_S)

    def _log(
        self, state: str, reason: str, kind: object = None, *, is_expected: bool = False
    ) -> None:
        """Log a failed attempt, unless one of its kind was logged recently.

        An expected failure is logged at the level INFO.
        """
        self._reason = reason
        now = monotonic()
        kind = kind or reason
        if now - self._logged.get(kind, -math.inf) < _LOG_INTERVAL_S:
            return

        self._logged[kind] = now
        text = f"{state}: {reason}; trying again"
        if is_expected:
            logger.info("%s", text, extra={"reason": reason})
        else:
            _warn(text, reason)

    def _lengthen_pause(self, longest_s: float) -> None:
        self._pause_s = min(max(2 * self._pause_s, _FIRST_PAUSE_S), longest_s)

    @asynccontextmanager
    async def _tuned(
        self, channel: grpc.aio.Channel, is_downloading: Callable[[], bool]
    ) -> AsyncIterator[None]:
        """Tune the channel's TCP connection, watch for outages, and report retransmissions."""
        address = self._proxy.address if self._proxy else self.server
        _, port = split_address(address)
        tcp = ConnectionIndex().find_by_port(port)
        warning = self.congestion.apply(tcp, address)
        if warning:
            log_notice(logger, warning)
        if tcp is None:
            yield
            return

        with closing(tcp):
            tasks = []
            if tcp.is_remote:
                tasks.append(asyncio.create_task(self._report_retransmissions(channel, tcp)))
                tasks.append(asyncio.create_task(keep_backoff_limited(tcp)))
                tasks.append(asyncio.create_task(recover_from_outages(tcp, is_downloading)))
            try:
                yield
            finally:
                for task in tasks:
                    task.cancel()
                counters = tcp.read()
                self._previous_connection["previous_sent"] = counters.sent
                self._previous_connection["previous_acknowledged"] = counters.acknowledged

    async def _report_retransmissions(self, channel: grpc.aio.Channel, tcp: TcpCounter) -> None:
        # Only this host's kernel knows how much of the uplink was lost.
        serialize = pb.ReportRetransmissionsRequest.SerializeToString
        report: Any = channel.unary_unary(_REPORT_METHOD, serialize)
        reported = pb.ReportRetransmissionsRequest()
        while True:
            await asyncio.sleep(grpc_settings.RETRANSMISSIONS_S)
            retransmitted = tcp.read().retransmitted
            claim = pb.ReportRetransmissionsRequest(
                bytes=retransmitted, **self._previous_connection
            )
            if claim != reported:
                with suppress(grpc.aio.AioRpcError):  # the stream fails as well
                    await report(claim)
                    reported = claim


def _warn(text: str, reason: str) -> None:
    """Log a failed or broken connection.

    Warns:
        connection-failed: The device cannot reach the server, is not admitted yet, or has lost its
            connection. It keeps trying.
            Fix: If this continues, check the server's log, --server, the keys, the firewall and any
            proxy. If a NAT drops idle connections, lower `--keepalive`.
    """
    log_notice(logger, Notice("connection-failed", text), extra={"reason": reason})


def is_transient(error: grpc.aio.AioRpcError) -> bool:
    """Return True if a failed call may succeed on a new connection."""
    if is_error_page(str(error.details())):
        return True
    return error.code() in (
        grpc.StatusCode.UNAVAILABLE,
        grpc.StatusCode.CANCELLED,
        grpc.StatusCode.INTERNAL,  # a proxy has reset the stream
    )
