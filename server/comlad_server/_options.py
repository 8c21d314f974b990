"""The command-line options of comlad-server."""

import math
from argparse import ArgumentParser
from dataclasses import dataclass
from pathlib import Path

from comlad.config import OptionParser, add_change_options, check_address, require
from comlad.errors import ConfigError
from comlad.process.grpc_settings import (
    KEEPALIVE_S,
    MAX_OUTAGE_S,
    add_keepalive_options,
    check_keepalive,
)
from comlad.process.logs import add_log_options
from comlad.process.tcp import AUTO, add_congestion_option

# The type of each placeholder in `_HELP`. An option without a placeholder is a switch.
_TYPES = {"HOST:PORT": str, "DIR": Path, "FILE": Path, "K": int, "SECONDS": float}
_HELP = {
    "--listen HOST:PORT": "address for devices, such as 0.0.0.0:5757; with port 0 the system "
    "chooses a port",
    "--keys DIR": "certificate directory created by comlad keys, or its server/ subdirectory; "
    "enables mutual TLS, so that only devices with a certificate from the same CA can connect",
    "--insecure": "accept remote connections without TLS: traffic is unencrypted, and any host can "
    "impersonate any device",
    "--out DIR": "output directory (default: out/NAME, or out/NAME-2 and so on if that has "
    "results)",
    "--overwrite": "replace the results in --out",
    "--json": "print events as JSON lines on stdout",
    "--resume": "resume the run in --out from its last checkpoint, or start it if there is none; a "
    "finished run is left unchanged",
    "--resume-from FILE": "resume from this checkpoint",
    "--checkpoint-every K": "rounds between checkpoints; 0 disables them (default: %(default)s)",
    "--spool DIR": "store replies larger than 4 MiB in temporary files in this directory; use it "
    "if the replies of one round do not fit in memory",
    "--stay SECONDS": "after writing the results, wait up to this long to tell disconnected "
    "devices that the run is over (default: %(default)g)",
    "--hold": "after the run, keep serving devices, watchers and metrics until stopped",
    "--count-link": "count bytes at the network interfaces; requires Linux and interfaces that "
    "carry no other traffic",
    "--metrics HOST:PORT": "serve Prometheus metrics over HTTP at this address",
    "--dashboard HOST:PORT": "serve a dashboard of this run and of runs in sibling directories, and log "
    "its URL; a copy is saved as dashboard.html in --out",
    "--dashboard-public": "serve the dashboard without a token and without TLS",
    "--table SECONDS": "log a table of the devices at this interval and at the end",
    "--simulate-privacy": "derive the [privacy] noise from the seed; the run is then reproducible, "
    "but provides no privacy",
}


@dataclass(frozen=True, slots=True)
class ServerOptions:
    """The options that `serve` needs; `_HELP` describes them."""

    listen: str
    out: Path
    count_link: bool = False
    checkpoint_every: int = 0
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

    def __post_init__(self) -> None:
        check_address("--listen", self.listen)
        check_keepalive(self.keepalive_s, self.max_outage_s)
        every = self.checkpoint_every
        table_s = self.table_s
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
    add = parser.add_argument
    add("--experiment", type=Path, required=True, metavar="FILE", help="the experiment file")
    add_change_options(parser)
    for usage, help in _HELP.items():
        option, _, metavar = usage.partition(" ")
        if metavar:
            is_required = option == "--listen"
            add(option, type=_TYPES[metavar], required=is_required, metavar=metavar, help=help)
        else:
            add(option, action="store_true", help=help)
    parser.set_defaults(checkpoint_every=50, stay=60.0)
    add_keepalive_options(parser)
    add_congestion_option(parser)
    add_log_options(parser)
    return parser


def cannot_listen(option: str, address: str) -> ConfigError:
    message = f"cannot listen on {address} ({option}): the port is in use or the host is not local"
    return ConfigError(message, key=option, code="unavailable")
