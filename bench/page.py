"""Format measurements as the tables of docs/results/speed.md."""

import os
import platform
import re
import subprocess
from collections.abc import Iterator, Sequence
from datetime import date
from pathlib import Path
from pkgutil import resolve_name

import numpy as np

from comlad_lab.tables import Table

Rows = Iterator[Sequence[str | float]]  # the first row has the column headings


def measured_table(function: str) -> str:
    """Run the benchmark MODULE:FUNCTION, and return its table with the date and the machine."""
    return f"{markdown(resolve_name(function)())}\n\n{describe_machine()}"


def markdown(rows: Rows) -> str:
    columns, *cells = ([*map(_format, row)] for row in rows)
    return Table(columns, cells).to_markdown()


def with_table(page: str, title: str, table: str) -> str:
    """Replace a section of a page from its table on, or append a new section."""
    if old := re.search(rf"(?ms)^## {re.escape(title)}\n.*?^(\|.*?)\s*(?=^## |\Z)", page):
        return page[: old.start(1)] + table + page[old.end(1) :]
    return f"{page}\n## {title}\n\n{table}\n"


def describe_machine() -> str:
    info = Path("/proc/cpuinfo")
    names = re.findall(r"model name\s*: (.*)", info.read_text() if info.exists() else "")
    commit = _git("rev-parse", "--short", "HEAD") or "unknown"
    if _git("diff", "--name-only", "HEAD", "--", ":/*.py"):
        commit += "-dirty"
    return (
        f"Measured on {date.today()} with {os.cpu_count()} cores of "
        f"{names[0] if names else platform.machine()}, Python {platform.python_version()} and "
        f"numpy {np.__version__}, at commit {commit}."
    )


def _format(cell: str | float) -> str:
    """Format a float with about three significant digits."""
    if isinstance(cell, float):
        return f"{cell:,.{sum(abs(cell) < limit for limit in (100, 10, 0.1))}f}"
    return cell if isinstance(cell, str) else f"{cell:,}"


def _git(*words: str) -> str:
    command = ["git", "-C", str(Path(__file__).parent), *words]
    return subprocess.run(command, capture_output=True, text=True, check=False).stdout.strip()
