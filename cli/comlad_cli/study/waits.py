"""Pass the warnings about waiting runs from a study's worker processes to its own log.

Only the study's process can print without breaking its progress bar. It prints each kind of warning
for the first run that has it, and for a later run only if that run is still waiting at a reminder.
"""

import logging
import multiprocessing
from collections.abc import Iterator
from contextlib import contextmanager
from multiprocessing.queues import SimpleQueue
from threading import Thread
from typing import NamedTuple

from comlad.errors import Notice, log_notice
from comlad_deploy import waits

logger = logging.getLogger(__name__)


class _Wait(NamedTuple):
    notice: Notice
    is_reminder: bool


type WaitQueue = SimpleQueue[_Wait | None]


@contextmanager
def logging_waits() -> Iterator[WaitQueue]:
    """Yield a queue for the workers, and log the warnings that arrive until the block ends."""
    queue: WaitQueue = multiprocessing.get_context("spawn").SimpleQueue()

    def log_all() -> None:
        seen_codes = set()
        for notice, is_reminder in iter(queue.get, None):
            if is_reminder or notice.code not in seen_codes:
                seen_codes.add(notice.code)
                log_notice(logger, notice)

    thread = Thread(target=log_all, daemon=True)
    thread.start()
    try:
        yield queue
    finally:
        queue.put(None)
        thread.join()
        queue.close()


class WaitSender(logging.Handler):
    """The worker's end of `logging_waits`.

    Attributes:
        run_name: The name of the run that the worker is computing.
    """

    def __init__(self) -> None:
        super().__init__()
        self.run_name = ""

    def install(self, queue: WaitQueue) -> None:
        """Send this process's warnings about waits to the queue instead of printing them."""
        self._queue = queue
        waits.logger.addHandler(self)
        waits.logger.propagate = False

    def emit(self, record: logging.LogRecord) -> None:
        fields = vars(record)
        text = f"{self.run_name}: {record.getMessage()}"
        notice = Notice(fields["code"], text, tuple(fields.get("devices", ())))
        self._queue.put(_Wait(notice, fields["is_reminder"]))
