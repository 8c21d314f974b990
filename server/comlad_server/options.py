"""The command-line options of comlad-server."""

import logging
import math
from argparse import ArgumentParser
from dataclasses import dataclass
from pathlib import Path

from comlad.config.arguments import check_address
from comlad.config.checks import require
from comlad.config.names import OptionParser
from comlad.config.overrides import add_change_options
from comlad.errors import ConfigError, Notice, log_notice
from comlad.system.addresses import loopback_problem
from comlad.system.grpc_settings import (
    KEEPALIVE_S,
    MAX_OUTAGE_S,
    add_keepalive_options,
    check_keepalive,
)
from comlad.system.logs import add_log_options
from comlad.system.tcp import AUTO, add_congestion_option
from comlad.version import __version__

logger = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class ServerOptions:
    """The options that `serve` needs; `option_parser` describes them."""

    listen: str
    out: Path
    count_link: bool = False
    checkpoint_every: int | None = 0  # None for the default schedule
    resume: bool = False
    resume_from: Path | None = None
    keys: Path | None = None
    insecure: bool = False
    metrics: str | None = None
    dashboard: str | None = None
    dashboard_public: bool = False
    table_s: float | None = None
    keepalive_s: float = KEEPALIVE_S
    max_outage_s: float = MAX_OUTAGE_S
    stay_s: float | None = 0.0  # None with --hold
    overwrite: bool = False
    congestion: str = AUTO
    has_local_devices: bool = False  # a launcher has started every device on this machine

    def __post_init__(self) -> None:
        check_address("--listen", self.listen)
        check_keepalive(self.keepalive_s, self.max_outage_s)
        every = self.checkpoint_every
        table_s = self.table_s
        if every is not None:
            require(every >= 0, "--checkpoint-every", every, "must be positive, or 0 for none")
        if self.stay_s is not None:
            require(0 <= self.stay_s < math.inf, "--stay", self.stay_s, "must be at least 0")
        if self.dashboard_public and self.dashboard is None:
            raise ConfigError(
                "--dashboard-public requires --dashboard", key="--dashboard", code="missing"
            )
        if table_s is not None:
            require(0 < table_s < math.inf, "--table", table_s, "must be positive")


def option_parser() -> ArgumentParser:
    parser = OptionParser(
        prog="comlad-server",
        description="Run the parameter server of an experiment: wait for its devices, train, and "
        "write the results.",
    )
    parser.add_argument(
        "--experiment", type=Path, required=True, metavar="FILE", help="the experiment file"
    )
    parser.add_argument(
        "--listen",
        required=True,
        metavar="HOST:PORT",
        help="address for devices, such as 0.0.0.0:5757; with port 0 the system chooses a port",
    )
    parser.add_argument(
        "--keys",
        type=Path,
        metavar="DIR",
        help="certificate directory created by comlad keys, or its server/ subdirectory; enables "
        "mutual TLS, so that only devices with a certificate from the same CA can connect",
    )
    parser.add_argument(
        "--insecure",
        action="store_true",
        help="accept remote connections without TLS: traffic is unencrypted, and any host can "
        "impersonate any device",
    )
    parser.add_argument(
        "--out",
        type=Path,
        metavar="DIR",
        help="output directory (default: out/NAME, or out/NAME-2 and so on if that has results)",
    )
    add_change_options(parser)
    parser.add_argument("--overwrite", action="store_true", help="replace the results in --out")
    parser.add_argument(
        "--resume",
        action="store_true",
        help="resume the run in --out from its last checkpoint, or start it if there is none; a "
        "finished run is left unchanged",
    )
    parser.add_argument(
        "--dashboard",
        metavar="HOST:PORT",
        help="serve a dashboard of this run and of runs in sibling directories, and log its URL; "
        "a copy is saved as dashboard.html in --out",
    )
    parser.add_argument(
        "--dashboard-public",
        action="store_true",
        help="serve the dashboard without a token and without TLS",
    )
    parser.add_argument("--json", action="store_true", help="print events as JSON lines on stdout")
    parser.add_argument(
        "--resume-from", type=Path, metavar="FILE", help="resume from this checkpoint"
    )
    parser.add_argument(
        "--checkpoint-every",
        type=int,
        metavar="K",
        help="also write a checkpoint every K rounds, however slow that is; 0 disables all "
        "checkpoints (default: every minute and every 50 rounds, within 5%% of the run's time)",
    )
    parser.add_argument(
        "--spool",
        type=Path,
        metavar="DIR",
        help="store replies larger than 4 MiB in temporary files in this directory; use it if the "
        "replies of one round do not fit in memory",
    )
    parser.add_argument(
        "--stay",
        type=float,
        default=60.0,
        metavar="SECONDS",
        help="after writing the results, wait up to this long to tell disconnected devices that "
        "the run is over (default: %(default)g)",
    )
    parser.add_argument(
        "--hold",
        action="store_true",
        help="after the run, keep serving devices, watchers and metrics until stopped",
    )
    parser.add_argument(
        "--count-link",
        action="store_true",
        help="count bytes at the network interfaces; requires Linux and interfaces that carry no "
        "other traffic",
    )
    parser.add_argument(
        "--metrics", metavar="HOST:PORT", help="serve Prometheus metrics over HTTP at this address"
    )
    parser.add_argument(
        "--table",
        type=float,
        metavar="SECONDS",
        help="log a table of the devices at this interval and at the end",
    )
    add_keepalive_options(parser)
    add_congestion_option(parser)
    add_log_options(parser)
    parser.add_argument("--version", action="version", version=f"%(prog)s {__version__}")
    return parser


def cannot_listen(option: str, address: str) -> ConfigError:
    """Return the error to raise if the address that `option` names cannot be bound."""
    message = f"cannot listen on {address} ({option}): the port is in use or the host is not local"
    return ConfigError(message, key=option, code="unavailable")


def warn_if_unreachable(option: str, address: str) -> None:
    """Warn if the address that `option` names is a loopback address by accident.

    Warns:
        loopback-address: Other hosts cannot connect, because the given host resolves to a loopback
            address.
            Fix: Use a wildcard address, as in `--listen 0.0.0.0:PORT`.
    """
    if problem := loopback_problem(option, address):
        log_notice(logger, Notice("loopback-address", problem))
