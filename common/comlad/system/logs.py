"""Logging to stderr, as text or JSON lines, for all programs."""

import argparse
import logging
import sys

from pythonjsonlogger.json import JsonFormatter

from comlad.errors import shortened


def add_log_options(parser: argparse.ArgumentParser) -> None:
    """Add --log-level and --log-format."""
    parser.add_argument(
        "--log-level",
        default="info",
        choices=["debug", "info", "warning", "error"],
        help="minimum level of log messages; debug adds tracebacks (default: %(default)s)",
    )
    parser.add_argument(
        "--log-format",
        default="text",
        choices=["text", "json"],
        help="text, or a JSON object per line (default: %(default)s)",
    )


def start_logging(level: str, form: str) -> None:
    """Configure the root logger with the values of --log-level and --log-format."""
    logging.basicConfig(level=level.upper(), format="%(asctime)s %(levelname)s %(message)s")
    for client in ("httpx", "httpx2"):  # they log every request of a model download
        logging.getLogger(client).setLevel(logging.WARNING)
    if form == "json":
        fields = "%(levelname)s %(name)s %(message)s"
        names = {"levelname": "level", "name": "logger"}
        formatter = JsonFormatter(fields, rename_fields=names, timestamp="time")
        for handler in logging.getLogger().handlers:
            handler.setFormatter(formatter)


def report_error(program: str, error: object, form: str) -> None:
    """Write a fatal error of a program to stderr; `form` is the value of --log-format."""
    text = shortened(str(error))  # an OSError quotes the whole path
    if form == "json":
        logging.getLogger(program).error("%s", text)
    else:
        print(f"{program}: {text}", file=sys.stderr)
