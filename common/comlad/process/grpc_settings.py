"""Settings of gRPC that all programs share."""

import argparse
import os

from comlad.config import require

# Seconds between pings on an idle connection. They keep it open, and detect a vanished host.
KEEPALIVE_S, MIN_KEEPALIVE_S = 20.0, 1.0


def configure_grpc() -> None:
    """Set the environment variables that gRPC reads when it is first imported."""
    os.environ.setdefault("GRPC_VERBOSITY", "NONE")  # its log lines would repeat ours
    # Use getaddrinfo; gRPC's own resolver supports only /etc/hosts and DNS.
    os.environ.setdefault("GRPC_DNS_RESOLVER", "native")


def add_keepalive_option(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--keepalive",
        type=float,
        default=KEEPALIVE_S,
        metavar="SECONDS",
        help="interval between pings on an idle connection; use a third of the idle timeout of "
        "any load balancer or firewall in between (default: %(default)g)",
    )


def check_keepalive(seconds: float) -> None:
    requirement = f"must be between {MIN_KEEPALIVE_S:g} and 3600 seconds"
    require(MIN_KEEPALIVE_S <= seconds <= 3600, "--keepalive", seconds, requirement)
