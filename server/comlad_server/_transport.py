"""The options of the gRPC server: what a peer can use of it before any of its messages is read.

They bound the memory, file descriptors and time that each connection takes. Names and effects are
those of gRPC 1.80 to 1.85, tried with the peers of tests/hostile.py; gRPC ignores options that it
does not know.
"""

import logging
import resource

from comlad.errors import ConfigError
from comlad.experiment import Prepared
from comlad.process.grpc_settings import MIN_KEEPALIVE_S
from comlad.wire import transport_bound

logger = logging.getLogger(__name__)

# A device process needs two: its stream, and the dataset or its estimator state. Without a limit
# 2000 silent calls took 45 MB and 10^5 calls that were reset at once 60 MB; with it 5 MB and 1 MB.
_CALLS_PER_CONNECTION = 4
# Besides one for each device: for watchers, health checks, devices whose old connection still
# seems open, and peers that have not joined yet.
_MORE_CONNECTIONS = 128
# A connection has its socket and the duplicate with which its bytes are counted; the other files
# are the run's and gRPC's own.
_FILES_PER_CONNECTION, _OTHER_FILES = 2, 128


def transport_options(
    prepared: Prepared, max_connections: int, keepalive_s: float
) -> list[tuple[str, int]]:
    """The options of a gRPC server that serves an experiment."""
    largest = transport_bound(prepared)
    return [
        # A second server must fail to listen on the port, not share it.
        ("grpc.so_reuseport", 0),
        # gRPC reads a whole message before the server can check it.
        ("grpc.max_receive_message_length", largest),
        ("grpc.max_send_message_length", -1),
        # A stream may send one message ahead of what is read. By default gRPC estimates from the
        # peer's behaviour how much to allow, which the peer can exploit. On a link with a delay
        # of 50 ms this is as fast; with 8 MB to send, 2^16 bytes were five times slower, and 2^20
        # almost twice.
        ("grpc.http2.bdp_probe", 0),
        ("grpc.http2.lookahead_bytes", largest),
        ("grpc.max_concurrent_streams", _CALLS_PER_CONNECTION),
        # Honest calls have about 200 bytes of metadata.
        ("grpc.max_metadata_size", 2**12),
        ("grpc.absolute_max_metadata_size", 2**13),
        # For connections that never complete the handshake of TLS or HTTP/2 (default: 2 minutes).
        ("grpc.server_handshake_timeout_ms", 10_000),
        ("grpc.max_allowed_incoming_connections", max_connections),
        # Connections without a call take one of these places.
        ("grpc.max_connection_idle_ms", 60_000),
        # Detects hosts that vanished during a call.
        ("grpc.keepalive_time_ms", round(1000 * keepalive_s)),
        ("grpc.keepalive_timeout_ms", 10_000),
        # Devices ping as well; a peer that does so more often is disconnected.
        ("grpc.http2.min_ping_interval_without_data_ms", round(1000 * MIN_KEEPALIVE_S / 2)),
        ("grpc.http2.max_ping_strikes", 2),
    ]


def connection_limit(prepared: Prepared) -> int:
    """The largest number of connections at a time.

    Raises the process's limit of open files for them if it can: a server without free files could
    not write its results.

    Raises:
        ConfigError: The limit leaves no room for a connection.
    """
    wanted = prepared.experiment.devices.count + _MORE_CONNECTIONS
    files = _FILES_PER_CONNECTION * wanted + _OTHER_FILES
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft != resource.RLIM_INFINITY and soft < files:
        soft = files if hard == resource.RLIM_INFINITY else min(files, hard)
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
    if soft == resource.RLIM_INFINITY or soft >= files:
        return wanted
    limit = (soft - _OTHER_FILES) // _FILES_PER_CONNECTION
    if limit < 1:
        raise ConfigError(
            f"only {soft} files can be open: must be more; ulimit -n {files} is enough"
        )
    logger.warning(
        "at most %d connections, since only %d files can be open: ulimit -n %d allows all",
        limit,
        soft,
        files,
    )
    return limit
