"""The warnings of a run: how often they are reported, and their form in the result files.

Checkpoints contain no warnings. A resumed run derives them again from its experiment and totals.
"""

from collections.abc import Callable, Iterable

from msgspec import Struct
from msgspec.structs import force_setattr

from comlad.errors import Notice


class RunNotices:
    """Reports the warnings that arise during a run, and knows which must not be repeated.

    Args:
        publish: Shows a warning to the user: as a log line, or as an event of the server.
    """

    def __init__(self, publish: Callable[[Notice], None]) -> None:
        self._publish = publish
        self._reported_once: set[Notice] = set()

    def report(self, notices: Iterable[Notice]) -> None:
        """Report incidents, which may recur. The caller limits their rate."""
        for notice in notices:
            self._publish(notice)

    def report_once(self, notices: Iterable[Notice]) -> None:
        """Report lasting conditions, except those that this method has already reported.

        The notices stay in memory, so a peer must not be able to cause ever new ones.
        """
        for notice in notices:
            if notice not in self._reported_once:
                self._reported_once.add(notice)
                self._publish(notice)

    def report_first(self, notices: Iterable[Notice]) -> None:
        """Like `report_once`, but only the first notice of each code, so peers may vary them."""
        reported_codes = {notice.code for notice in self._reported_once}
        self.report_once(notice for notice in notices if notice.code not in reported_codes)


def align_warnings(record: Struct, notices: Iterable[Notice]) -> None:
    """Set the field `warnings` of a new Struct to the texts of its `notices`."""
    texts = tuple(notice.text for notice in notices)
    force_setattr(record, "warnings", texts)
