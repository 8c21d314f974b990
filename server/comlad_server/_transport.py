"""gRPC options that limit the memory, file descriptors and time that a peer can consume.

They were tested with gRPC 1.80 to 1.85 against tests/hostile.py; gRPC ignores unknown options.
"""

import logging

from comlad.errors import ConfigError
from comlad.experiment import Prepared
from comlad.process.grpc_settings import MIN_KEEPALIVE_S, keepalive_options
from comlad.wire import transport_bound

logger = logging.getLogger(__name__)

# A device process needs two calls: its stream, and one to fetch data.
# 2000 idle calls used 45 MB without this limit, and 5 MB with it.
_CALLS_PER_CONNECTION = 4
# Spare connections for watchers, health checks, reconnecting devices and new peers.
_MORE_CONNECTIONS = 128
# Each connection uses its socket and a duplicate descriptor for counting bytes.
_FILES_PER_CONNECTION, _OTHER_FILES = 2, 128


def transport_options(
    prepared: Prepared, max_connections: int, keepalive_s: float, max_outage_s: float
) -> list[tuple[str, int]]:
    largest = transport_bound(prepared.method)
    return [
        # A second server must fail to listen on the port, not share it.
        ("grpc.so_reuseport", 0),
        # gRPC reads a whole message before the server can check it.
        ("grpc.max_receive_message_length", largest),
        ("grpc.max_send_message_length", -1),
        # Fix the flow-control window at one message; a peer could manipulate gRPC's own estimate.
        # With 8 MB messages and 50 ms latency, a 1 MB window was almost twice as slow.
        ("grpc.http2.bdp_probe", 0),
        ("grpc.http2.lookahead_bytes", largest),
        ("grpc.max_concurrent_streams", _CALLS_PER_CONNECTION),
        # Honest calls have about 200 bytes of metadata.
        ("grpc.max_metadata_size", 2**12),
        ("grpc.absolute_max_metadata_size", 2**13),
        # For connections that never complete the handshake of TLS or HTTP/2 (default: 2 minutes).
        ("grpc.server_handshake_timeout_ms", 10_000),
        ("grpc.max_allowed_incoming_connections", max_connections),
        # All devices may connect at once. By default, gRPC cancels calls that wait for the event
        # loop if there are more than 1,000, or after 30 seconds.
        ("grpc.server.max_pending_requests", _CALLS_PER_CONNECTION * max_connections),
        ("grpc.server.max_pending_requests_hard_limit", _CALLS_PER_CONNECTION * max_connections),
        ("grpc.server_max_unrequested_time_in_server", 30 + max_connections // 50),
        # Connections without a call also count towards that limit.
        ("grpc.max_connection_idle_ms", 60_000),
        *keepalive_options(keepalive_s, max_outage_s),
        # Devices ping as well; a peer that does so more often is disconnected.
        ("grpc.http2.min_ping_interval_without_data_ms", round(1000 * MIN_KEEPALIVE_S / 2)),
        ("grpc.http2.max_ping_strikes", 2),
    ]


def cannot_listen(option: str, address: str) -> ConfigError:
    message = f"cannot listen on {address} ({option}): the port is in use or the host is not local"
    return ConfigError(message, key=option, code="unavailable")


def connection_limit(prepared: Prepared) -> int:
    """Return the maximum number of connections, raising the open-file limit if necessary.

    Some descriptors are reserved, so that the server can always write its results.
    """
    wanted = prepared.experiment.devices.count + _MORE_CONNECTIONS
    try:
        import resource
    except ImportError:  # Windows has no such limit
        return wanted
    files = _FILES_PER_CONNECTION * wanted + _OTHER_FILES
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft != resource.RLIM_INFINITY and soft < files:
        soft = files if hard == resource.RLIM_INFINITY else min(files, hard)
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
    if soft == resource.RLIM_INFINITY or soft >= files:
        return wanted
    limit = (soft - _OTHER_FILES) // _FILES_PER_CONNECTION
    problem = f"the limit of {soft} open files is too low; raise it with ulimit -n {files}"
    if limit < 1:
        raise ConfigError(problem, code="unavailable")
    logger.warning("accepting at most %d connections, because %s", limit, problem)
    return limit
