"""Format measurements as sections of docs/results/speed.md."""

import os
import platform
import re
import subprocess
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import date
from pathlib import Path

import numpy as np

Cell = str | int | float


@dataclass(frozen=True, slots=True)
class Section:
    """A heading and a table. The paragraph that describes the setup is in docs/results/speed.md."""

    title: str
    columns: Sequence[str]
    rows: Sequence[Sequence[Cell]]

    def __str__(self) -> str:
        lines = [self.columns, ["---"] + ["--:"] * (len(self.columns) - 1)]
        lines += [[_format(cell) for cell in row] for row in self.rows]
        table = "\n".join(f"| {' | '.join(line)} |" for line in lines)
        return f"## {self.title}\n\n{table}"


def described(page: str, section: str) -> str:
    """Insert the text that precedes the table of the page's section with the same heading."""
    heading, _, table = section.partition("\n\n")
    found = re.search(rf"(?ms)^{re.escape(heading)}\n.*?(?=^\|)", page)
    return found[0] + table if found else section


def with_section(page: str, section: str) -> str:
    """Replace the section of a page that has the same heading, or append a new section."""
    parts = re.split(r"(?m)^(?=## )", page)
    by_heading = {part.partition("\n")[0]: part.strip() for part in [*parts, section] if part}
    return "\n\n".join(by_heading.values()) + "\n"


def describe_machine() -> str:
    """A sentence with the date, the machine and the commit."""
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


def _format(cell: Cell) -> str:
    """Format a float with about three significant digits."""
    if isinstance(cell, float):
        return f"{cell:,.{sum(abs(cell) < limit for limit in (100, 10, 0.1))}f}"
    return cell if isinstance(cell, str) else f"{cell:,}"


def _git(*words: str) -> str:
    command = ["git", "-C", str(Path(__file__).parent), *words]
    return subprocess.run(command, capture_output=True, text=True, check=False).stdout.strip()
