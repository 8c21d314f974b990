"""The comlad-server command."""

import argparse
import asyncio
import logging
import sys
from dataclasses import replace
from pathlib import Path

from threadpoolctl import threadpool_limits
from uvloop import new_event_loop

from comlad.config import add_change_options
from comlad.datasets import is_on_devices
from comlad.errors import ConfigError, RoundError, describe_exception
from comlad.experiment import (
    SIMULATED,
    Experiment,
    Prepared,
    describe_participants,
    prepare,
    read_experiment_file,
    run_warnings,
)
from comlad.process.allocator import keep_freed_memory, share_freed_memory, skip_collection_at_exit
from comlad.process.grpc_settings import add_keepalive_option, configure_grpc
from comlad.process.logs import add_log_options, report_error, start_logging
from comlad.process.memory import spool_to

__all__ = ["main"]

logger = logging.getLogger(__name__)

# The number of coordinates from which the buffers of messages take much memory.
_LARGE = 2**19


def main(arguments: list[str] | None = None) -> None:
    """Run the server; exits with 2 for invalid input and with 1 for a run that failed."""
    options = _parser().parse_args(arguments)
    start_logging(options.log_level, options.log_format)
    configure_grpc()
    skip_collection_at_exit()
    from comlad_server._server import ServerOptions, run_program
    from comlad_server.certificates import wait_for_clock

    # The number of BLAS threads changes the last bits of products.
    threadpool_limits(1)
    try:
        experiment = read_experiment_file(options.experiment, options.set)
        experiment = _with_privacy_mode(experiment, simulates=options.simulate_privacy)
        server_options = ServerOptions(
            listen=options.listen,
            out=options.out or Path("out", experiment.name),
            as_json=options.json,
            count_link=options.count_link,
            checkpoint_every=options.checkpoint_every,
            resume=options.resume or options.resume_from is not None,
            resume_from=options.resume_from,
            keys=options.keys,
            insecure=options.insecure,
            metrics=options.metrics,
            page=options.page,
            page_public=options.page_public,
            table_s=options.table,
            stay_s=None if options.hold else options.stay,
            json_log=options.log_format == "json",
            keepalive_s=options.keepalive,
        )
        if options.keys is not None:
            asyncio.run(wait_for_clock(options.keys))
        prepared = prepare(experiment)
        prepared.check_weights()  # its warnings follow once the devices are there
        for warning in run_warnings(prepared):
            logger.warning("%s", warning)
        if description := prepared.describe_data():
            logger.info("data: %s", description)
        if participants := describe_participants(experiment.devices):
            logger.info("devices: %s", participants)
        for line in prepared.describe_privacy():
            logger.log(logging.WARNING if line == SIMULATED else logging.INFO, "privacy: %s", line)
        threadpool_limits(1)  # also for libraries that a plug-in has loaded
        _set_memory(prepared, options.spool)
        with asyncio.Runner(loop_factory=new_event_loop) as runner:
            runner.run(run_program(prepared, server_options))
    except KeyboardInterrupt:  # before it listens
        sys.exit(130)
    except ConfigError as error:
        report_error("comlad-server", error, options.log_format)
        sys.exit(2)
    except (RoundError, OSError) as error:  # OSError: for instance a full disk
        report_error("comlad-server", error, options.log_format)
        sys.exit(1)
    except Exception as error:  # for instance in a rule from a Python file
        logger.debug("failed", exc_info=True)
        report_error("comlad-server", describe_exception(error), options.log_format)
        sys.exit(1)


def _set_memory(prepared: Prepared, spool: Path | None) -> None:
    """Choose between time and memory for large replies and for freed arrays."""
    try:
        spool_to(spool)
    except OSError as error:
        raise ConfigError(f"--spool {spool}: cannot write there ({error})") from error
    keep_freed_memory()
    if prepared.width >= _LARGE:
        share_freed_memory()


def _with_privacy_mode(experiment: Experiment, *, simulates: bool) -> Experiment:
    """The experiment, by default protected if it has [privacy] and devices have their own data."""
    if (privacy := experiment.privacy) is None:
        return experiment
    if simulates:
        privacy.check_simulated()
    protects = is_on_devices(experiment.problem) and not simulates
    return replace(experiment, privacy=privacy.resolved("protected" if protects else "simulated"))


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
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
        help="directory of the server's key, or of all keys that comlad keys created; only "
        "devices with a key of the same authority can connect",
    )
    parser.add_argument(
        "--insecure",
        action="store_true",
        help="let other hosts connect without --keys: nothing is encrypted, and any host can act "
        "as any device",
    )
    parser.add_argument(
        "--out",
        type=Path,
        metavar="DIR",
        help="directory for the results (default: out/ and the experiment's name)",
    )
    parser.add_argument("--json", action="store_true", help="print events as JSON lines on stdout")
    parser.add_argument(
        "--resume",
        action="store_true",
        help="resume the run in --out from its last checkpoint, if it has one",
    )
    parser.add_argument(
        "--resume-from", type=Path, metavar="FILE", help="resume from this checkpoint"
    )
    parser.add_argument(
        "--checkpoint-every",
        type=int,
        default=50,
        metavar="K",
        help="rounds between two checkpoints; 0: none (default: %(default)s)",
    )
    parser.add_argument(
        "--spool",
        type=Path,
        metavar="DIR",
        help="keep replies of more than 4 MiB in temporary files of this directory, if those of a "
        "round do not fit into memory",
    )
    parser.add_argument(
        "--stay",
        type=float,
        default=60.0,
        metavar="SECONDS",
        help="if devices are not connected at the end, wait at most this long to tell them that "
        "the run is over; the results are written before (default: %(default)g)",
    )
    parser.add_argument(
        "--hold",
        action="store_true",
        help="after the run, answer devices, watchers and requests for metrics until stopped",
    )
    parser.add_argument(
        "--count-link",
        action="store_true",
        help="count the bytes of the network interfaces; needs Linux, and interfaces that carry "
        "nothing but this run",
    )
    parser.add_argument(
        "--metrics", metavar="HOST:PORT", help="serve Prometheus metrics over HTTP at this address"
    )
    parser.add_argument(
        "--page",
        metavar="HOST:PORT",
        help="show the run, and others beside its directory, in browsers at this address; the log "
        "has the URL. At the end the page is kept in the file page.html of --out",
    )
    parser.add_argument(
        "--page-public",
        action="store_true",
        help="let everyone who can connect to --page read it: without a token and encryption",
    )
    parser.add_argument(
        "--table",
        type=float,
        metavar="SECONDS",
        help="log a table of the devices at this interval and at the end",
    )
    parser.add_argument(
        "--simulate-privacy",
        action="store_true",
        help="if the experiment has [privacy], let the noise follow from the seed: the run can be "
        "repeated, and protects nobody",
    )
    add_keepalive_option(parser)
    add_log_options(parser)
    return parser
