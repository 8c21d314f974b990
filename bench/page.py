"""The page of measured speeds, docs/speed.md."""

import json
import os
import platform
import subprocess
from collections.abc import Sequence
from dataclasses import asdict, dataclass, replace
from datetime import UTC, datetime
from pathlib import Path
from textwrap import fill

import numpy as np

__all__ = ["Cell", "Machine", "Topic", "commit_of", "goal", "keep_topic", "page_of", "write_page"]

_INTRODUCTION = """\
How fast comlad is, beside programs that do the least that the same work needs. `make bench`
measures all of it and writes this page.

*Relative speed* is comlad's speed divided by that of another program: 1 is as fast, 0.5 takes twice
as long. *Time* is the inverse: less is better. Both programs ran on the same machine, one after the
other. A *goal* is a limit that the project has set itself for the number on its left. Numbers are
from one to seven runs; differences of a tenth can be noise, also between a number and its goal."""

Cell = str | int | float


@dataclass(frozen=True, slots=True)
class Topic:
    """A section of the page with one table.

    Args:
        title: The heading.
        text: What was run, and what the columns mean: a paragraph in Markdown.
        columns: The head of the table; the first column names the rows.
        rows: The cells; numbers are rounded to three digits.
    """

    title: str
    text: str
    columns: Sequence[str]
    rows: Sequence[Sequence[Cell]]

    def __str__(self) -> str:
        """The section in Markdown; without a table if it has no rows."""
        lines = [self.columns, ["---"] + ["--:"] * (len(self.columns) - 1)]
        lines += [[_shown(cell) for cell in row] for row in self.rows]
        table = "\n".join(f"| {' | '.join(line)} |" for line in lines)
        return f"## {self.title}\n\n{_wrapped(self.text)}" + (f"\n\n{table}" if self.rows else "")


@dataclass(frozen=True, slots=True)
class Machine:
    """When and with what the page was measured."""

    date: str
    processor: str
    cores: int
    python: str
    numpy: str
    commit: str

    @classmethod
    def here(cls) -> "Machine":
        """This machine, now."""
        return cls(
            date=f"{datetime.now(UTC):%Y-%m-%d}",
            processor=_processor(),
            cores=os.cpu_count() or 1,
            python=platform.python_version(),
            numpy=np.__version__,
            commit=commit_of(Path(__file__).parent),
        )

    def __str__(self) -> str:
        """One sentence for the page."""
        return (
            f"Measured on {self.date} with {self.cores} cores of {self.processor}, "
            f"Python {self.python} and numpy {self.numpy}, at commit {self.commit}."
        )


def goal(measured: float, limit: float | None) -> str:
    """The cell that says if a number, as the page shows it, is within its limit; empty for None."""
    if limit is None:
        return ""
    is_met = float(_shown(measured).replace(",", "")) <= limit
    return f"≤ {limit:,g}: {'met' if is_met else '**missed**'}"


def write_page(machine: Machine, topics: Sequence[Topic]) -> str:
    """The whole page in Markdown."""
    parts = ["# Speed", _INTRODUCTION, _wrapped(str(machine)), *map(str, topics)]
    return "\n\n".join(parts) + "\n"


def keep_topic(file: Path, machine: Machine, topic: Topic) -> None:
    """Write a topic to a file for `page_of`."""
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(json.dumps([asdict(machine), asdict(topic)]))


def page_of(files: Sequence[Path]) -> str:
    """The page of kept topics; one of another day, commit or machine than the first says so."""
    kept = [json.loads(file.read_text()) for file in files]
    first, topics = Machine(**kept[0][0]), []
    for where, fields in kept:
        machine, topic = Machine(**where), Topic(**fields)
        topics.append(topic if machine == first else replace(topic, text=f"{topic.text} {machine}"))
    return write_page(first, topics)


def _wrapped(paragraph: str) -> str:
    return fill(paragraph, 100, break_long_words=False, break_on_hyphens=False)


def _shown(cell: Cell) -> str:
    """A number with three digits, or more before the decimal point."""
    if isinstance(cell, str):
        return cell
    if isinstance(cell, int):
        return f"{cell:,}"
    size = abs(cell)
    return f"{cell:,.{(size < 100) + (size < 10) + (size < 0.1)}f}"


def _processor() -> str:
    """The model name of the processor, as Linux has it."""
    try:
        lines = Path("/proc/cpuinfo").read_text().splitlines()
    except OSError:
        lines = []
    names = [line.partition(":")[2].strip() for line in lines if line.startswith("model name")]
    return names[0] if names else platform.processor() or platform.machine()


def commit_of(directory: Path) -> str:
    """The commit of a directory's working tree, marked if its code differs from it."""

    def git(*words: str) -> str:
        command = ["git", "-C", str(directory), *words]
        return subprocess.run(command, capture_output=True, text=True, check=False).stdout.strip()

    # Not the page, which an interrupted call has written.
    is_dirty = bool(git("diff", "--name-only", "HEAD", "--", ":/*.py"))
    return (git("rev-parse", "--short", "HEAD") or "unknown") + "-dirty" * is_dirty
