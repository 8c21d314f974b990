"""The warnings of a run: how often they are reported, and their form in the result files.

Checkpoints contain no warnings. A resumed run derives them again from its experiment and totals.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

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


def notices_to_json(notices: Sequence[Notice]) -> dict[str, Any]:
    """The keys `warnings` (the sentences) and `notices` (with codes) of a result file."""
    return {
        "warnings": [notice.text for notice in notices],
        "notices": [notice.to_json() for notice in notices],
    }


def notices_from_json(table: Mapping[str, Any]) -> list[Notice]:
    """Read the result of `notices_to_json` from a table, which may lack both keys."""
    if "notices" in table:
        return [Notice.from_json(entry) for entry in table["notices"]]
    # Earlier versions of comlad wrote only the sentences.
    return [Notice("from-earlier-version", text) for text in table.get("warnings", ())]
