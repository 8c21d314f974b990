"""The comlad-device command, and the options and exit codes that comlad-byzantine shares."""

import argparse
import asyncio
import logging
import os
import sys
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING

from threadpoolctl import threadpool_limits

from comlad.config import (
    DEVICE_ID,
    Identity,
    OptionParser,
    check_address,
    is_loopback,
    parse_ids,
    read_keys,
    require,
)
from comlad.errors import AttackError, ConfigError, describe_exception
from comlad.process.allocator import keep_freed_memory, return_freed_memory, skip_collection_at_exit
from comlad.process.grpc_settings import add_keepalive_option, check_keepalive, configure_grpc
from comlad.process.logs import add_log_options, report_error, start_logging
from comlad.process.signals import exit_in_time, handle_signals
from comlad_device._certificate import warn_before_expiry

if TYPE_CHECKING:
    from comlad_device._client import Client

__all__ = ["device_parser", "honest_client", "main", "run_program"]

logger = logging.getLogger(__name__)


def main(arguments: list[str] | None = None) -> None:
    """Run honest devices; exits as `run_program` says."""
    parser = device_parser(
        "comlad-device",
        "Run one or more honest devices in a process. The server sends them the data and the "
        "experiment.",
    )
    parser.add_argument(
        "--report",
        action="store_true",
        help="hold out a part of --data (a fifth, unless the experiment has another held_out), and "
        "tell the server the numbers of samples, and loss and accuracy on that part; without this "
        "compressed vectors leave the device, and at the start rounded scales of the columns",
    )
    _add_privacy_options(parser)
    run_program("comlad-device", parser.parse_args(arguments), _client_with_own_data)


def _add_privacy_options(parser: argparse.ArgumentParser) -> None:
    group = parser.add_argument_group("differential privacy")
    group.add_argument(
        "--ledger",
        type=Path,
        metavar="FILE",
        help="join only runs with [privacy], add secret noise, and enter in this file what each "
        "run spends; keep one file for as long as the records of --data",
    )
    group.add_argument(
        "--max-epsilon",
        type=float,
        metavar="E",
        help="the budget of all runs in --ledger together; nothing is sent beyond it",
    )
    group.add_argument(
        "--delta",
        type=float,
        default=1e-5,
        metavar="D",
        help="the delta of that budget, whatever an experiment has (default: %(default)g)",
    )
    group.add_argument(
        "--simulate-privacy",
        action="store_true",
        help="use --data in a run whose noise follows from the seed, and protects nobody",
    )


def _client_with_own_data(options: argparse.Namespace) -> "Client":
    from comlad.experiment import NO_REPORTS
    from comlad_device._ledger import Ledger

    client = honest_client(options)
    client.reports, client.simulates_privacy = options.report, options.simulate_privacy
    if options.ledger is None and options.max_epsilon is None:
        return client
    if None in (options.ledger, options.max_epsilon, options.data):
        raise ConfigError("--ledger FILE, --max-epsilon E and --data DATA: must be given together")
    if DEVICE_ID in options.data and not client.devices:
        raise ConfigError(
            f"--device is missing: must be given with --ledger and {DEVICE_ID} in --data, or the "
            "server could choose files that have another ledger"
        )
    if options.report:
        raise ConfigError(NO_REPORTS)
    if options.simulate_privacy:
        raise ConfigError("--simulate-privacy: must be without --ledger")
    client.ledger = Ledger(options.ledger, options.max_epsilon, options.delta)
    return client


def device_parser(program: str, description: str) -> argparse.ArgumentParser:
    """Create a parser with the options of both device programs."""
    parser = OptionParser(prog=program, description=description)
    parser.add_argument("--server", required=True, metavar="HOST:PORT", help="the server's address")
    parser.add_argument(
        "--device",
        metavar="I[,J-K]",
        help="ids of the devices, from 0 (default: all devices of the key)",
    )
    parser.add_argument(
        "--keys",
        type=Path,
        metavar="DIR",
        help="directory of the devices' key, or of all keys that comlad keys created",
    )
    parser.add_argument(
        "--insecure",
        action="store_true",
        help="connect to another machine without TLS",
    )
    parser.add_argument(
        "--data",
        metavar="DATA",
        help='the devices\' own samples, if the experiment has data = "devices": a file, directory '
        "or FILE.py:FUNCTION, as in an experiment; with {device} in place of the id "
        "for several devices",
    )
    parser.add_argument(
        "--code",
        type=Path,
        action="append",
        default=[],
        metavar="DIR",
        help="directory of the Python files and the model's directory that the experiment names, "
        "if any; a file is used only if it is the same as the server's; may be repeated",
    )
    parser.add_argument(
        "--state",
        metavar="DIR",
        help="directory in which the devices keep their state, such as an optimizer's, for a "
        "restart; or none (default: ~/.local/state/comlad until the run is over, if the experiment "
        "has a [local] optimizer)",
    )
    parser.add_argument(
        "--connect-timeout",
        type=float,
        metavar="SECONDS",
        help="exit if the server cannot be reached for this long (default: keep trying)",
    )
    add_keepalive_option(parser)
    add_log_options(parser)
    return parser


def honest_client(options: argparse.Namespace) -> "Client":
    """Create the client of honest devices from the options of `device_parser`.

    Raises:
        ConfigError: An option is invalid, or options contradict each other.
    """
    from comlad_device._client import Client

    check_address("--server", options.server)
    check_keepalive(options.keepalive)
    if options.connect_timeout is not None:
        require(
            options.connect_timeout > 0,
            "--connect-timeout",
            options.connect_timeout,
            "must be above 0 seconds",
        )
    devices = () if options.device is None else parse_ids("--device", options.device)
    keys = None
    if options.keys is not None:
        if options.insecure:
            raise ConfigError("--insecure: must be without --keys")
        keys = read_keys(options.keys, Identity.of_devices(devices) if devices else None).directory
    elif not devices:
        raise ConfigError("--device is missing: must be given without --keys")
    elif not options.insecure and not is_loopback(options.server):
        raise ConfigError(
            f"--server {options.server}: must have --keys DIR, or --insecure in a network where "
            "every host is trusted"
        )
    return Client(
        options.server,
        devices,
        keys=keys,
        connect_timeout_s=options.connect_timeout,
        code=tuple(options.code),
        data=options.data,
        keepalive_s=options.keepalive,
        state=None if options.state == "none" else Path(options.state) if options.state else "auto",
    )


def run_program(
    program: str,
    options: argparse.Namespace,
    make_client: Callable[[argparse.Namespace], "Client"],
) -> None:
    """Run a client until the run is over.

    Exits with 2 for invalid options; with 1 if the server refuses the devices or cannot be
    reached, or if a plug-in raises; with 130 when interrupted.
    """
    start_logging(options.log_level, options.log_format)
    configure_grpc()
    skip_collection_at_exit()
    from uvloop import new_event_loop

    from comlad_device.connection import NoServerError, ServerRefusedError

    try:
        client = make_client(options)
    except ConfigError as error:
        report_error(program, error, options.log_format)
        sys.exit(2)
    threadpool_limits(1)  # the number of BLAS threads changes the last bits of products
    return_freed_memory()
    keep_freed_memory()
    try:
        with asyncio.Runner(loop_factory=new_event_loop) as runner:
            rounds = runner.run(_run_until_signal(client))
    except KeyboardInterrupt:
        sys.exit(130)
    except ServerRefusedError as error:
        reason = f"the server at {client.server} refused: {error}"
    except (AttackError, ConfigError, NoServerError) as error:
        logger.debug("failed", exc_info=True)
        reason = str(error)
    except Exception as error:  # for instance in a problem of another package
        logger.debug("failed", exc_info=True)
        reason = describe_exception(error)
    else:
        logger.info("the run is over after %d rounds", rounds, extra={"rounds": rounds})
        return
    report_error(program, reason, options.log_format)
    sys.exit(1)


async def _run_until_signal(client: "Client") -> int:
    # A device saves its state before each reply, so that it need not finish a gradient.
    with exit_in_time(130, stop=lambda _: os._exit(130)), handle_signals():
        if client.keys is None:
            return await client.run()
        warnings = asyncio.create_task(warn_before_expiry(client.keys))
        try:
            return await client.run()
        finally:
            warnings.cancel()
