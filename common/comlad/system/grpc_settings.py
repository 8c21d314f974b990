"""Settings of gRPC that all programs share."""

import argparse
import os

from comlad.config.checks import require

# The default of --keepalive. Pings at this interval keep an idle connection open, and reveal when
# its peer has vanished.
KEEPALIVE_S = 20.0
MIN_KEEPALIVE_S = 1.0
_MAX_KEEPALIVE_S = 3600.0
# The default of --max-outage. A connection survives this long without an answer from its peer.
MAX_OUTAGE_S = 120.0
# At this interval, a device checks whether it has TCP retransmissions to report.
RETRANSMISSIONS_S = 0.25


def configure_grpc() -> None:
    """Set the environment variables that gRPC reads when it is first imported."""
    os.environ.setdefault("GRPC_VERBOSITY", "NONE")  # its log lines would repeat ours
    # Use getaddrinfo; gRPC's own resolver supports only /etc/hosts and DNS.
    os.environ.setdefault("GRPC_DNS_RESOLVER", "native")


def add_keepalive_options(parser: argparse.ArgumentParser) -> None:
    """Add --keepalive and --max-outage."""
    parser.add_argument(
        "--keepalive",
        type=float,
        default=KEEPALIVE_S,
        metavar="SECONDS",
        help="interval between pings on an idle connection; use a third of the idle timeout of any "
        "load balancer or firewall in between (default: %(default)g)",
    )
    parser.add_argument(
        "--max-outage",
        dest="max_outage_s",
        type=float,
        default=MAX_OUTAGE_S,
        metavar="SECONDS",
        help="time without an answer after which a connection is closed; transfers then continue "
        "on a new connection (default: %(default)g)",
    )


def check_keepalive(keepalive_s: float, max_outage_s: float) -> None:
    """Raise ConfigError if --keepalive or --max-outage is out of range."""
    requirement = f"must be between {MIN_KEEPALIVE_S:g} and {_MAX_KEEPALIVE_S:g} seconds"
    for option, seconds in (("--keepalive", keepalive_s), ("--max-outage", max_outage_s)):
        require(MIN_KEEPALIVE_S <= seconds <= _MAX_KEEPALIVE_S, option, seconds, requirement)


def keepalive_options(keepalive_s: float, max_outage_s: float) -> list[tuple[str, int]]:
    """The gRPC options that detect a vanished peer, but keep a connection through short outages."""
    return [
        ("grpc.keepalive_time_ms", round(1000 * keepalive_s)),
        # gRPC also sets the socket's TCP_USER_TIMEOUT to this value.
        ("grpc.keepalive_timeout_ms", round(1000 * max_outage_s)),
        # All pings also have this timeout, whose default of 60 s would end a longer outage.
        ("grpc.http2.ping_timeout_ms", round(1000 * max_outage_s)),
    ]
