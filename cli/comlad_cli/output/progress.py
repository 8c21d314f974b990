"""Show the progress of a run or study in a notebook, on a terminal, or as plain lines."""

import logging
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from html import escape
from importlib.util import find_spec

from comlad_server.records.events.base import Event, Observer
from comlad_server.records.events.defense import RollbackDecided
from comlad_server.records.events.training import RoundProgress, TrainingContinued, TrainingStalled
from comlad_server.records.metrics import describe_metrics, site_metrics

# Updates the display with the number of finished steps and a description.
Show = Callable[[int, str], object]

_NOTEBOOK_REFRESH_S = 0.2
_LINE_INTERVAL_S = 30.0
_SHOWN_METRICS = ("loss", "held_out_loss", "accuracy", "perplexity", "attack_success_rate")
_MAX_SITE_METRICS = 3
_WAITING = "waiting for"


@contextmanager
def progress(
    name: str, rounds: int, hidden: bool = False, is_slow: bool = False
) -> Iterator[Observer]:
    """Show the progress of a run, and yield the callback that receives the run's events.

    Args:
        name: The name of the run.
        rounds: The number of planned rounds.
        hidden: Whether to show nothing.
        is_slow: Whether to print a line every 30 seconds if there is no terminal or notebook.
    """
    display = None if hidden else progress_bar(rounds)
    if display is None and is_slow and not hidden:
        display = _periodic_lines(rounds)
    if display is None:
        yield lambda event: None
        return

    done = 0
    discarded = 0  # the rounds that rollbacks have undone
    texts = {"name": name}
    awaited = ""  # the devices that a stalled run needs

    def watch(event: Event) -> None:
        nonlocal done, discarded, awaited
        match event:
            case RollbackDecided():
                discarded += event.record.discarded
                return
            case RoundProgress():
                done = event.round + 1 - discarded
                texts.update(metric_texts(event))
            case TrainingStalled():
                awaited = event.awaited
            case TrainingContinued():
                awaited = ""
            case _:
                return
        show(done, f"{name}, {_WAITING} {awaited}" if awaited else ", ".join(texts.values()))

    def show_evaluation(record: logging.LogRecord) -> bool:
        show(done, ", ".join([*texts.values(), record.getMessage()]))
        return False  # as a logging filter, this keeps the record out of the log

    logger = logging.getLogger("comlad.evaluation")  # long evaluations log their progress
    with display as show:
        show(done, name)
        logger.setLevel(logging.INFO)
        logger.addFilter(show_evaluation)
        try:
            yield watch
        finally:
            logger.removeFilter(show_evaluation)
            logger.setLevel(logging.NOTSET)


def metric_texts(event: RoundProgress) -> dict[str, str]:
    """Format the metrics of a round's event, by their source: "server" or "sites"."""
    texts = {}
    if shown := {name: event.metrics[name] for name in _SHOWN_METRICS if name in event.metrics}:
        texts["server"] = ", ".join(describe_metrics(shown))
    if event.sites:
        descriptions = describe_metrics(site_metrics(event.sites))
        texts["sites"] = ", ".join(descriptions[:_MAX_SITE_METRICS])
    return texts


def progress_bar(total: int) -> AbstractContextManager[Show] | None:
    """Return a progress bar with `total` steps, or None without a notebook or a terminal."""
    if "IPython" in sys.modules and hasattr(sys.modules["IPython"].get_ipython(), "kernel"):
        return _notebook_bar(total)
    if sys.stderr.isatty() and find_spec("rich"):
        return _terminal_bar(total)
    return None


@contextmanager
def logging_above_display() -> Iterator[None]:
    """Within a live display of rich, log through the `sys.stderr` that the display has installed.

    The display would otherwise erase the messages, or leave copies of itself between them.
    """
    with ExitStack() as stack:
        for handler in logging.getLogger().handlers:
            if isinstance(handler, logging.StreamHandler) and handler.stream is sys.__stderr__:
                stack.callback(handler.setStream, handler.stream)
                handler.setStream(sys.stderr)
        yield


@contextmanager
def _terminal_bar(total: int) -> Iterator[Show]:
    from rich import progress as bars
    from rich.console import Console
    from rich.table import Column
    from rich.text import Text

    class TimeLeft(bars.TimeRemainingColumn):
        def render(self, task: bars.Task) -> Text:
            return Text() if _WAITING in task.description else super().render(task)

    columns = (
        bars.BarColumn(bar_width=16),
        bars.MofNCompleteColumn(),
        TimeLeft(),
        bars.TextColumn("{task.description}", markup=False, table_column=Column(no_wrap=False)),
    )
    bar = bars.Progress(*columns, console=Console(stderr=True), transient=True)
    with bar, logging_above_display():
        task = bar.add_task("", total=total)
        yield lambda done, description: bar.update(task, completed=done, description=description)


@contextmanager
def _periodic_lines(rounds: int) -> Iterator[Show]:
    started = time.monotonic()
    ended = threading.Event()
    line = ""

    def show(done: int, text: str) -> None:
        nonlocal line
        line = f"{done} of {rounds} rounds: {text}"

    def repeat() -> None:
        while not ended.wait(_LINE_INTERVAL_S):
            print(f"{time.monotonic() - started:.0f} s, {line}", file=sys.stderr)

    threading.Thread(target=repeat, daemon=True).start()
    try:
        yield show
    finally:
        ended.set()


@contextmanager
def _notebook_bar(total: int) -> Iterator[Show]:
    """Show a plain HTML progress bar. The notebook bars of rich and tqdm require ipywidgets."""
    from IPython.display import display

    empty = {"text/html": "", "text/plain": ""}
    handle = display(empty, raw=True, display_id=True)
    due = 0.0

    def show(done: int, text: str) -> None:
        nonlocal due
        now = time.monotonic()
        if now >= due:
            due = now + _NOTEBOOK_REFRESH_S
            text = f"{done}/{total} {text}"
            bar = f'<progress value="{done}" max="{total}"></progress> {escape(text)}'
            handle.update({"text/html": bar, "text/plain": text}, raw=True)

    try:
        yield show
    finally:
        handle.update(empty, raw=True)
