"""Live progress in a notebook or, with rich, on a terminal; elsewhere in lines, or hidden."""

import logging
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from html import escape
from importlib.util import find_spec
from threading import Event, Thread
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:  # rich is part of the extra `lab`
    from rich.table import Table

__all__ = ["is_notebook", "notebook_bar", "progress"]

_REFRESH_S = 0.2
_LINE_S = 30.0


@contextmanager
def progress(
    name: str, rounds: int, hidden: bool = False, is_slow: bool = False
) -> Iterator[Callable[[dict[str, Any]], None]]:
    """Show the progress of a run of `rounds` rounds; yields the observer of its events.

    Args:
        is_slow: Whether a line is printed twice a minute if there is no terminal.
    """
    if hidden:
        yield lambda event: None
        return
    line = _Line(name, rounds)
    with _observing_evaluations(line), _shown(line, is_slow) as watch:
        yield watch


@contextmanager
def _shown(line: "_Line", is_slow: bool) -> Iterator[Callable[[dict[str, Any]], None]]:
    if is_notebook():
        with notebook_bar(line.rounds) as show:

            def watch(event: dict[str, Any]) -> None:
                line.watch(event)
                show(line.done, str(line))

            yield watch
        return
    if not sys.stderr.isatty() or find_spec("rich") is None:
        with _printing(line) if is_slow else nullcontext():
            yield line.watch
        return
    from rich.console import Console
    from rich.live import Live

    with Live(
        console=Console(stderr=True),
        get_renderable=line.table,
        refresh_per_second=10,
        transient=True,  # the caller prints the results
    ):
        yield line.watch


@contextmanager
def _printing(line: "_Line") -> Iterator[None]:
    def repeat() -> None:
        while not ended.wait(_LINE_S):
            print(f"{line.seconds}, {line.done} of {line.rounds} rounds: {line}", file=sys.stderr)

    ended = Event()
    Thread(target=repeat, daemon=True).start()
    try:
        yield
    finally:
        ended.set()


@contextmanager
def _observing_evaluations(line: "_Line") -> Iterator[None]:
    """Put the progress that long evaluations in this process log into the line."""

    def take(record: logging.LogRecord) -> bool:
        line.evaluation = record.getMessage()
        return False

    logger = logging.getLogger("comlad.evaluation")
    level = logger.level
    logger.setLevel(logging.INFO)
    logger.addFilter(take)
    try:
        yield
    finally:
        logger.removeFilter(take)
        logger.setLevel(level)


def is_notebook() -> bool:
    """Check that this process is the kernel of a notebook."""
    return "IPython" in sys.modules and hasattr(sys.modules["IPython"].get_ipython(), "kernel")


@contextmanager
def notebook_bar(total: int) -> Iterator[Callable[[int, str], None]]:
    """Show a bar during the block; yields a function of the count so far and a text.

    Plain HTML: the bars of rich and tqdm need ipywidgets in kernel and browser.
    """
    from IPython.display import display

    empty = {"text/html": "", "text/plain": ""}
    handle, due = display(empty, raw=True, display_id=True), 0.0

    def show(done: int, text: str) -> None:
        nonlocal due
        if (now := time.monotonic()) >= due:
            due, text = now + _REFRESH_S, f"{done}/{total} {text}"
            bar = f'<progress value="{done}" max="{total}"></progress> {escape(text)}'
            handle.update({"text/html": bar, "text/plain": text}, raw=True)

    try:
        yield show
    finally:
        handle.update(empty, raw=True)


class _Line:
    """The last event of a run, as a table of one line."""

    def __init__(self, name: str, rounds: int) -> None:
        self._name, self.rounds = name, rounds
        self._started = time.monotonic()
        self.done, self.evaluation = 0, ""
        self._metrics = {"loss": "", "accuracy": ""}

    def watch(self, event: dict[str, Any]) -> None:
        if event.get("event") != "round":
            return
        self.done, self.evaluation = event["round"] + 1, ""
        if perplexity := event.get("metrics", {}).get("perplexity"):
            self._metrics = {"loss": "", "perplexity": f"{perplexity:.4g}"}
        for name, style in (("loss", ".4g"), ("accuracy", ".3f")):
            if name in event:
                value = event[name]
                self._metrics[name] = "nan" if value is None else format(value, style)

    @property
    def seconds(self) -> str:
        return f"{time.monotonic() - self._started:.0f} s"

    def __str__(self) -> str:
        metrics = (f"{name} {value}" for name, value in self._metrics.items() if value)
        return ", ".join(filter(None, [self._name, *metrics, self.evaluation]))

    def table(self) -> "Table":
        from rich.progress_bar import ProgressBar
        from rich.table import Table
        from rich.text import Text

        table = Table(box=None, pad_edge=False, padding=(0, 2, 0, 0), header_style="dim")
        table.add_column("", no_wrap=True)
        table.add_column("")
        widths = (("round", len(str(self.rounds))), *((name, 6) for name in self._metrics), ("", 7))
        for heading, width in widths:
            table.add_column(heading, justify="right", min_width=width, no_wrap=True)
        bar = ProgressBar(self.rounds, self.done, width=8, finished_style="bar.complete")
        seconds = ", ".join(filter(None, [self.seconds, self.evaluation]))
        table.add_row(Text(self._name), bar, str(self.done), *self._metrics.values(), seconds)
        return table
