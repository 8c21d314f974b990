"""Show the warnings and failures that hosts report: each kind once, with all its hosts.

The reports are untrusted. They appear in quotes, and under this module's own codes, so a host can
pose neither as comlad nor as a different host. Time is an argument.
"""

import math
import re
from collections import Counter
from collections.abc import Sequence, Set
from dataclasses import dataclass, field, replace
from itertools import chain
from pathlib import Path

from comlad.errors import Notice, join_names
from comlad.system.printable import printable
from comlad_deploy.agent.messages import kind_of
from comlad_deploy.hosts._processes import RESTART_DELAYS_S

ABSENT_ATTACKERS = "absent attackers do not attack, so the results may understate the attack"

# The hosts usually have the same problem, so a report waits this long for the others.
_GATHERING_S = 3.0
# Further kinds appear only in the host's log. The limit is per host, so none can silence another.
_MAX_KINDS_PER_HOST = 20
_MAX_TEXT_LENGTH = 600
_CODE = re.compile(r"[a-z0-9-]{1,60}")
# Every library has its own words for this, and a needless hint does little harm.
_MISSING_FILE = re.compile(
    r"not ?found|no such file|no module named|n.t exist|n.t find|n.t open|no valid|missing"
    r"|not a local folder|ImportError|OSError",
    re.IGNORECASE,
)


@dataclass(frozen=True, slots=True)
class Origin:
    """The process that a report is about."""

    host: str
    devices: tuple[int, ...]
    is_attacker: bool = False


@dataclass(slots=True)
class _Kind:
    """The reports of one problem.

    Attributes:
        code: The code of a warning; None for a failure.
        text: The first report.
        show_at: The time from which the terminal may show it.
        shown_count: The number of its hosts that the terminal has named.
        origins: The processes that have reported it.
        is_restarted: Whether a process was restarted after such a failure.
    """

    code: str | None
    text: str
    show_at: float
    shown_count: int = 0
    origins: list[Origin] = field(default_factory=list)
    is_restarted: bool = False

    @property
    def hosts(self) -> list[str]:
        return list(dict.fromkeys(origin.host for origin in self.origins))


class HostReports:
    """Collects the reports of all hosts of a run, whose logs are in the directory `logs`."""

    def __init__(self, logs: Path) -> None:
        self._logs = logs
        self._kinds: dict[object, _Kind] = {}
        self._kind_counts: Counter[str] = Counter()  # by host

    def add_warning(self, origin: Origin, code: str, text: str, now: float) -> None:
        """Note a warning of a device or of its script."""
        if not _CODE.fullmatch(code):
            code = "unknown"
        self._add(origin, code, text.removeprefix("comlad: "), now)

    def add_failure(self, origin: Origin, text: str, now: float, *, is_restarted: bool) -> None:
        """Note a failed process."""
        kind = self._add(origin, code=None, text=text, now=now)
        if kind is not None and is_restarted:
            kind.is_restarted = True

    def take_due(self, now: float) -> list[Notice]:
        """The warnings that the terminal should show now. Each kind is returned only once."""
        due = []
        for kind in self._kinds.values():
            if not kind.shown_count and now >= kind.show_at:
                kind.shown_count = len(kind.hosts)
                due.append(self._describe(kind))
        return due

    def take_remaining(self) -> list[Notice]:
        """At the end: the kinds that were not due yet, and the hosts that have reported later."""
        remaining = self.take_due(now=math.inf)
        for kind in self._kinds.values():
            if later := kind.hosts[kind.shown_count :]:
                kind.shown_count = len(kind.hosts)
                subject = "failure" if kind.code is None else "warning"
                text = f"the {subject} of {kind.hosts[0]} was also reported by {join_names(later)}"
                notice = replace(self._describe(kind), text=text)
                remaining.append(notice.with_prefix(f"{kind.code}: " if kind.code else ""))
        return remaining

    @property
    def notices(self) -> list[Notice]:
        """The warnings for the summary, which also name the hosts that have reported later."""
        return [self._describe(kind) for kind in self._kinds.values()]

    def _add(self, origin: Origin, code: str | None, text: str, now: float) -> _Kind | None:
        """Return the kind of a new report; None if its host has reported too many kinds."""
        # With only the code as the key, the first host could put its words into all others' mouths.
        text = printable(text, _MAX_TEXT_LENGTH)
        key = (code, kind_of(text))
        if key not in self._kinds:
            if self._kind_counts[origin.host] == _MAX_KINDS_PER_HOST:
                return None
            self._kind_counts[origin.host] += 1
        kind = self._kinds.setdefault(key, _Kind(code, text, show_at=now + _GATHERING_S))
        if origin not in kind.origins:
            kind.origins.append(origin)
        return kind

    def _describe(self, kind: _Kind) -> Notice:
        """The warning about one kind of report.

        Warns:
            host-device-warning: A device or its script has warned on one of the --hosts.
                Fix: Look up the code in the message on this page.
            host-process-failed: A device process on one of the --hosts has failed.
                Fix: Correct the error in the message. The host's log has the details.
        """
        devices = tuple(sorted(set(chain(*(origin.devices for origin in kind.origins)))))
        first, *others = kind.hosts
        report = f"{first} reports {quoted(kind.text)}"
        if others:
            report += f" (also reported by {join_names(others)})"

        if kind.code is not None:
            return Notice("host-device-warning", f"{kind.code}: {report}", devices)

        parts = [report, missing_file_hint([kind.text])]
        if kind.is_restarted:
            parts.append(f"comlad restarts a process up to {len(RESTART_DELAYS_S)} times")
        if any(origin.is_attacker for origin in kind.origins):
            parts.append(ABSENT_ATTACKERS)
        parts.append(f"see {self._logs}")
        return Notice("host-process-failed", "; ".join(filter(None, parts)), devices)


def quoted(text: str) -> str:
    """Mark the text of a host as a quotation, which it cannot end early."""
    return '"' + printable(text, _MAX_TEXT_LENGTH).replace('"', "'") + '"'


def is_explained(notice: Notice, lost: Set[int], returned: Set[int]) -> bool:
    """Return True if a warning of the server only repeats that hosts were missing.

    Args:
        notice: A warning in the summary.
        lost: The devices of the hosts that are still missing.
        returned: The devices of the hosts that have come back.
    """
    devices = set(notice.devices)
    if notice.code == "devices-mostly-absent":
        return devices <= {*lost, *returned}
    # To the server, a device behind a broken link looks slow until its silence shows.
    codes = ("last-rounds-lack-devices", "devices-left-out")
    return notice.code in codes and devices <= lost


def is_quoted(text: str) -> bool:
    return text.startswith('"')


def missing_file_hint(failures: Sequence[str]) -> str:
    """Return advice on `devices.files` if a failure suggests a missing file, and otherwise "".

    It names no file, because a host could otherwise ask for one that is secret.
    """
    if not any(map(_MISSING_FILE.search, failures)):
        return ""
    return (
        "if the hosts need a file or a module of your project, list it in devices.files, and refer "
        "to a host's own files by paths that start with / or ~/"
    )
