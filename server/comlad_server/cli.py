"""The comlad-server command."""

import argparse
import asyncio
import logging
import os
import sys
from dataclasses import fields
from pathlib import Path

from threadpoolctl import threadpool_limits

from comlad.config import OptionParser, add_change_options
from comlad.engine import describe_participants
from comlad.errors import ConfigError, RoundError, describe_exception
from comlad.experiment import (
    Prepared,
    describe_filled_in,
    prepare,
    read_experiment_file,
    run_warnings,
)
from comlad.privacy import SIMULATED
from comlad.process.allocator import (
    collect_less_often,
    keep_freed_memory,
    share_freed_memory,
    skip_collection_at_exit,
)
from comlad.process.congestion import add_congestion_option
from comlad.process.grpc_settings import add_keepalive_options, configure_grpc
from comlad.process.logs import add_log_options, report_error, start_logging
from comlad.process.memory import spool_to

try:
    from uvloop import new_event_loop
except ImportError:  # uvloop does not support Windows
    from asyncio import new_event_loop  # type: ignore[assignment]

logger = logging.getLogger(__name__)

# With at least this many coordinates, message buffers use a significant amount of memory.
_LARGE = 2**19


def main(arguments: list[str] | None = None) -> None:
    """Run the server; the exit status is 2 for invalid input and 1 for a failed run."""
    options = _parser().parse_args(arguments)
    start_logging(options.log_level, options.log_format)
    configure_grpc()
    skip_collection_at_exit()
    from comlad_server._privacy import with_privacy_mode
    from comlad_server._server import ServerOptions, run_program
    from comlad_server.certificates import wait_for_clock
    from comlad_server.output_directory import default_directory

    # The number of BLAS threads affects floating-point rounding.
    threadpool_limits(1)
    try:
        experiment = read_experiment_file(options.experiment, options.set)
        experiment = with_privacy_mode(experiment, simulates=options.simulate_privacy)
        options.resume |= options.resume_from is not None
        options.out = options.out or default_directory(
            experiment.name, resume=options.resume, overwrite=options.overwrite
        )
        options.stay_s = None if options.hold else options.stay_s
        options.keepalive_s, options.json_log = options.keepalive, options.log_format == "json"
        server_options = ServerOptions(*(getattr(options, f.name) for f in fields(ServerOptions)))
        if options.keys is not None:
            asyncio.run(wait_for_clock(options.keys))
        prepared = prepare(experiment)
        prepared.check_weights()  # warnings are logged once the devices have joined
        for warning in run_warnings(prepared):
            logger.warning("%s", warning)
        if experiment.network is not None and "COMLAD_EMULATED" not in os.environ:
            logger.warning("comlad-server ignores [network]; use comlad run to emulate its links")
        if description := prepared.describe_data():
            logger.info("data: %s", description)
        if participants := describe_participants(experiment.devices):
            logger.info("devices: %s", participants)
        for line in describe_filled_in(prepared.experiment):
            logger.info("%s", line)
        for line in prepared.describe_privacy():
            logger.log(logging.WARNING if line == SIMULATED else logging.INFO, "privacy: %s", line)
        threadpool_limits(1)  # also for libraries that a plug-in has loaded
        _set_memory(prepared, options.spool)
        with asyncio.Runner(loop_factory=new_event_loop) as runner:
            runner.run(run_program(prepared, server_options))
    except KeyboardInterrupt:  # during startup
        sys.exit(130)
    except (ConfigError, RoundError, OSError) as error:  # OSError: for instance a full disk
        report_error("comlad-server", error, options.log_format)
        sys.exit(2 if isinstance(error, ConfigError) else 1)
    except Exception as error:  # for instance in a custom aggregator
        logger.debug("failed", exc_info=True)
        report_error("comlad-server", describe_exception(error), options.log_format)
        sys.exit(1)


def _set_memory(prepared: Prepared, spool: Path | None) -> None:
    try:
        spool_to(spool)
    except OSError as error:
        message = f"cannot write to {spool} ({error})"
        raise ConfigError(message, key="--spool", code="unwritable") from error
    keep_freed_memory()
    collect_less_often(prepared.experiment.devices.count)
    if prepared.method.width >= _LARGE:
        share_freed_memory()


def _parser() -> argparse.ArgumentParser:
    parser = OptionParser(
        prog="comlad-server",
        description="Run the parameter server of an experiment: wait for its devices, train, and "
        "write the results.",
    )
    parser.add_argument(
        "--experiment", type=Path, required=True, metavar="FILE", help="the experiment file"
    )
    add_change_options(parser)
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
    parser.add_argument("--overwrite", action="store_true", help="replace the results in --out")
    parser.add_argument(
        "--json", dest="as_json", action="store_true", help="print events as JSON lines on stdout"
    )
    parser.add_argument(
        "--resume",
        action="store_true",
        help="resume the run in --out from its last checkpoint, or start it if there is none; a "
        "finished run is left unchanged",
    )
    parser.add_argument(
        "--resume-from", type=Path, metavar="FILE", help="resume from this checkpoint"
    )
    parser.add_argument(
        "--checkpoint-every",
        type=int,
        default=50,
        metavar="K",
        help="rounds between checkpoints; 0 disables them (default: %(default)s)",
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
        dest="stay_s",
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
        "--page",
        metavar="HOST:PORT",
        help="serve a dashboard of this run and of runs in sibling directories, and log its URL; a "
        "copy is saved as page.html in --out",
    )
    parser.add_argument(
        "--page-public",
        action="store_true",
        help="serve the dashboard without a token and without TLS",
    )
    parser.add_argument(
        "--table",
        dest="table_s",
        type=float,
        metavar="SECONDS",
        help="log a table of the devices at this interval and at the end",
    )
    parser.add_argument(
        "--simulate-privacy",
        action="store_true",
        help="derive the [privacy] noise from the seed; the run is then reproducible, but provides "
        "no privacy",
    )
    add_keepalive_options(parser)
    add_congestion_option(parser)
    add_log_options(parser)
    return parser
