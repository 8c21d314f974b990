"""`comlad watch` and `comlad report` as functions, with the defaults of their options."""

from functools import partial
from pathlib import Path

from comlad_cli.commands import report as report_command
from comlad_cli.commands import watch as watch_command

__all__ = ["report", "watch"]

report = partial(report_command.report, out=None, replay=False, as_json=False)


def watch(server: str, keys: Path | None = None, *, once: bool = False) -> None:
    watch_command.watch(server, keys, insecure=False, once=once, as_json=False)
