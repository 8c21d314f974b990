"""The server's transport: mutual TLS, and limits on the resources that a peer can consume.

Tested with gRPC 1.80 to 1.85 against tests/support/tools/hostile.py; gRPC ignores unknown options.
"""

import logging
import os
import stat
from pathlib import Path

import grpc
import grpc.aio

from comlad.config.arguments import is_loopback
from comlad.errors import ConfigError, Notice, log_notice
from comlad.system.addresses import check_listen_security
from comlad.system.grpc_settings import MIN_KEEPALIVE_S, keepalive_options
from comlad.system.resources import raise_open_file_limit
from comlad.system.tls import SERVER_IDENTITY, TlsCredentials, read_keys
from comlad_server.network.security.key_files import (
    check_keys,
    check_validity_period,
    file_times,
    log_unusable_change,
)
from comlad_server.network.security.slots import SPARE_CONNECTIONS
from comlad_server.options import ServerOptions, cannot_listen, warn_if_unreachable
from comlad_server.setup.prepared import PreparedRun
from comlad_server.training.inbox import transport_bound

logger = logging.getLogger(__name__)

# A device process needs two calls: its stream, and one to fetch data.
# 2000 idle calls used 45 MB without this limit, and 5 MB with it.
_CALLS_PER_CONNECTION = 4
# Each connection uses its socket and a duplicate descriptor for counting bytes.
_FILES_PER_CONNECTION = 2
# These descriptors are reserved, so that the server can always write results and serve metrics.
_RESERVED_FILES = 128
_KEY_FILES = ("ca.pem", "cert.pem", "key.pem")


def listen(
    prepared: PreparedRun,
    options: ServerOptions,
    credentials: grpc.ServerCredentials | None,
    max_connections: int,
) -> tuple[grpc.aio.Server, str]:
    """Create a server that is bound to --listen, and return it with its actual address."""
    limits = transport_options(prepared, max_connections, options.keepalive_s, options.max_outage_s)
    server = grpc.aio.server(options=limits)
    address = options.listen

    try:
        if credentials is None:
            port = server.add_insecure_port(address)
        else:
            port = server.add_secure_port(address, credentials)
    except RuntimeError as error:
        raise cannot_listen("--listen", address) from error

    warn_if_unreachable("--listen", address)
    host = address.rpartition(":")[0]
    return server, f"{host}:{port}"


def choose_transport(listen: str, keys: Path | None, insecure: bool) -> str:
    """Return the transport name for summary.json, refusing unintended plaintext connections.

    Warns:
        insecure: Traffic is unencrypted, and anyone who reaches the server can impersonate a
            device.
            Fix: Unless you trust the whole network, pass --keys instead of --insecure.
    """
    check_listen_security(listen, has_keys=keys is not None, insecure=insecure)
    if keys is not None:
        return "mtls"
    if is_loopback(listen):
        return "plaintext on loopback"
    notice = Notice(
        "insecure",
        f"--insecure: traffic is unencrypted, and anyone who reaches {listen} can impersonate a "
        "device",
    )
    log_notice(logger, notice)
    return "insecure"


def server_credentials(directory: Path) -> grpc.ServerCredentials:
    """Load the credentials from a directory; they are reloaded when the files change.

    Warns:
        key-readable-by-all: Every user of the host can read the server's private key.
            Fix: Run `chmod 600` on `key.pem`.
    """
    keys = read_keys(directory, SERVER_IDENTITY)
    configuration = _checked_configuration(keys)

    path = keys.directory / "key.pem"
    mode = path.stat().st_mode & 0o777
    if mode & stat.S_IROTH and os.name == "posix":
        notice = Notice(
            "key-readable-by-all",
            f"every user of this host can read {path} (mode {mode:o}); run chmod 600 on it",
        )
        log_notice(logger, notice)

    return grpc.dynamic_ssl_server_credentials(
        configuration,
        CertificateReloader(keys).fetch,  # type: ignore[arg-type]  # None means nothing new
        require_client_authentication=True,
    )


class CertificateReloader:
    """Picks up renewed certificates; gRPC calls `fetch` in a thread at every handshake."""

    def __init__(self, keys: TlsCredentials) -> None:
        self._directory = keys.directory
        self._loaded_file_times = file_times(self._directory, *_KEY_FILES)

    def fetch(self) -> grpc.ServerCertificateConfiguration | None:
        """Return the new configuration, or None to keep the current one."""
        times = file_times(self._directory, *_KEY_FILES)
        if times == self._loaded_file_times:
            return None
        self._loaded_file_times = times

        try:
            configuration = _checked_configuration(read_keys(self._directory))
        except ConfigError as error:  # the files may be only partly replaced
            log_unusable_change("certificate", error)
            return None
        logger.info("using the renewed certificate in %s", self._directory)
        return configuration


def _checked_configuration(keys: TlsCredentials) -> grpc.ServerCertificateConfiguration:
    check_keys(keys, SERVER_IDENTITY)
    check_validity_period(keys)
    return grpc.ssl_server_certificate_configuration([(keys.key, keys.certificate)], keys.ca)


def transport_options(
    prepared: PreparedRun, max_connections: int, keepalive_s: float, max_outage_s: float
) -> list[tuple[str, int]]:
    """The channel options of the gRPC server, which bound the resources of each peer."""
    max_message_bytes = transport_bound(prepared.method)
    return [
        # A second server must fail to listen on the port, not share it.
        ("grpc.so_reuseport", 0),
        # gRPC reads a whole message before the server can check it.
        ("grpc.max_receive_message_length", max_message_bytes),
        ("grpc.max_send_message_length", -1),  # no limit
        # Accept only uncompressed messages. The server sees a message after its decompression, so
        # it could not count the bytes that were sent.
        ("grpc.compression_enabled_algorithms_bitset", 1),
        # Fix the flow-control window at one message; a peer could manipulate gRPC's own estimate.
        # With 8 MB messages and 50 ms latency, a 1 MB window was almost twice as slow.
        ("grpc.http2.bdp_probe", 0),
        ("grpc.http2.lookahead_bytes", max_message_bytes),
        ("grpc.max_concurrent_streams", _CALLS_PER_CONNECTION),
        # Honest calls have about 200 bytes of metadata.
        ("grpc.max_metadata_size", 2**12),
        ("grpc.absolute_max_metadata_size", 2**13),
        # Drop a connection that does not complete its TLS or HTTP/2 handshake (default: 2 minutes).
        ("grpc.server_handshake_timeout_ms", 10_000),
        ("grpc.max_allowed_incoming_connections", max_connections),
        # All devices may connect at once. By default, gRPC cancels calls that wait for the event
        # loop if there are more than 1,000, or after 30 seconds.
        ("grpc.server.max_pending_requests", _CALLS_PER_CONNECTION * max_connections),
        ("grpc.server.max_pending_requests_hard_limit", _CALLS_PER_CONNECTION * max_connections),
        ("grpc.server_max_unrequested_time_in_server", 30 + max_connections // 50),
        # Close idle connections, because they also count towards `max_connections`.
        ("grpc.max_connection_idle_ms", 60_000),
        *keepalive_options(keepalive_s, max_outage_s),
        # Devices ping as well; a peer that does so more often is disconnected.
        ("grpc.http2.min_ping_interval_without_data_ms", round(1000 * MIN_KEEPALIVE_S / 2)),
        ("grpc.http2.max_ping_strikes", 2),
    ]


def connection_limit(prepared: PreparedRun) -> int:
    """Return the maximum number of connections, raising the open-file limit if necessary.

    Warns:
        connections-limited: The limit on open files restricts the server's connections, so some
            devices may not get one.
            Fix: Raise the hard limit on open files (`ulimit -Hn`) to the number in the message.
            This usually requires an administrator.
    """
    wanted_connections = prepared.experiment.devices.count + SPARE_CONNECTIONS
    needed_files = _FILES_PER_CONNECTION * wanted_connections + _RESERVED_FILES
    soft = raise_open_file_limit(needed_files)
    if soft >= needed_files:
        return wanted_connections

    limit = (int(soft) - _RESERVED_FILES) // _FILES_PER_CONNECTION
    problem = f"the limit of {soft} open files is too low; raise it with ulimit -n {needed_files}"
    if limit < 1:
        raise ConfigError(problem, code="unavailable")
    notice = Notice(
        "connections-limited", f"accepting at most {limit} connections, because {problem}"
    )
    log_notice(logger, notice)
    return limit
