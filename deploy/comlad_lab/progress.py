"""Show the progress of a run in a notebook, on a terminal, or as plain lines."""

import logging
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from html import escape
from importlib.util import find_spec
from threading import Event, Thread
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:  # rich is optional
    from rich.table import Table

__all__ = ["is_notebook", "notebook_bar", "progress"]

_REFRESH_S = 0.2
_LINE_S = 30.0


@contextmanager
def progress(
    name: str, rounds: int, hidden: bool = False, is_slow: bool = False
) -> Iterator[Callable[[dict[str, Any]], None]]:
    """Show the progress of a run; yields the callback for its events.

    Without a terminal, only a slow run prints progress: one line every 30 seconds.
    """
    if hidden:
        yield lambda event: None
        return
    line = _Line(name, rounds)
    with _observing_evaluations(line), ExitStack() as stack:
        if is_notebook():
            line.show = stack.enter_context(notebook_bar(rounds))
        elif sys.stderr.isatty() and find_spec("rich"):
            from rich.console import Console
            from rich.live import Live

            console = Console(stderr=True)
            stack.enter_context(Live(console=console, get_renderable=line.table, transient=True))
        elif is_slow:
            stack.enter_context(_printing(line))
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
    """Redirect the progress messages of long evaluations into the line."""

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
    return "IPython" in sys.modules and hasattr(sys.modules["IPython"].get_ipython(), "kernel")


@contextmanager
def notebook_bar(total: int) -> Iterator[Callable[[int, str], None]]:
    """Show a progress bar in a notebook; yields a function that takes the count and a text.

    The bar is plain HTML, because those of rich and tqdm require ipywidgets.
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
    """The current progress of a run, as text or as a one-row table."""

    def __init__(self, name: str, rounds: int) -> None:
        self._name, self.rounds = name, rounds
        self._started = time.monotonic()
        self.done, self.evaluation = 0, ""
        self.show: Callable[[int, str], None] | None = None  # called after each round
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
        if self.show is not None:
            self.show(self.done, str(self))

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
