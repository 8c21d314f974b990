"""Show the warnings and failures that hosts report: each kind once, with all its hosts.

The reports are untrusted. They appear in quotes, and under this module's own codes, so a host can
pose neither as comlad nor as a different host. Time is an argument.
"""

import re
from dataclasses import dataclass, field
from itertools import chain
from operator import countOf
from pathlib import Path

from comlad.errors import Notice, join_names
from comlad.system.printable import printable
from comlad_deploy.agent.messages import kind_of

ABSENT_ATTACKERS = "if attackers are absent, the results may understate the attack"
# A host could ask for a secret file, so this remedy names none.
FAILURE_FIX = "correct the error, and list any file that the hosts need in devices.files"

# The hosts usually have the same problem, so a report waits this long for the others.
_GATHERING_S = 3.0
# Further kinds appear only in the host's log. The limit is per host, so none can silence another.
_MAX_KINDS_PER_HOST = 20
MAX_TEXT_LENGTH = 600
_CODE = re.compile(r"[a-z0-9-]{1,60}")


@dataclass(frozen=True, slots=True)
class Origin:
    """The process that a report is about."""

    host: str
    devices: tuple[int, ...]


@dataclass(slots=True)
class _Kind:
    """The reports of one problem.

    Attributes:
        code: The code of a warning; None for a failure.
        text: The first report.
        show_at: The time from which the terminal may show it.
        shown_count: The number of its hosts that the terminal has named.
        origins: The processes that have reported it.
    """

    code: str | None
    text: str
    show_at: float
    shown_count: int = 0
    origins: list[Origin] = field(default_factory=list)

    @property
    def hosts(self) -> list[str]:
        return list(dict.fromkeys(origin.host for origin in self.origins))


class HostReports:
    """Collects the reports of all hosts of a run, whose logs are in the directory `logs`."""

    def __init__(self, logs: Path) -> None:
        self._logs = logs
        self._kinds: dict[object, _Kind] = {}

    def add_warning(self, origin: Origin, code: str, text: str, now: float) -> None:
        """Note a warning of a device or of its script."""
        if not _CODE.fullmatch(code):
            code = "unknown"
        self._add(origin, code, text.removeprefix("comlad: "), now)

    def add_failure(self, origin: Origin, text: str, now: float) -> None:
        """Note a failed process."""
        self._add(origin, code=None, text=text, now=now)

    def take_due(self, now: float) -> list[Notice]:
        """The warnings that the terminal should show now. Each kind is returned only once."""
        due = []
        for kind in self._kinds.values():
            if not kind.shown_count and now >= kind.show_at:
                kind.shown_count = len(kind.hosts)
                due.append(self._describe(kind))
        return due

    def take_remaining(self) -> list[Notice]:
        """At the end: the kinds that were not due yet, or that further hosts have reported."""
        kinds = self._kinds.values()
        return [self._describe(kind) for kind in kinds if kind.shown_count < len(kind.hosts)]

    @property
    def notices(self) -> list[Notice]:
        """The warnings for the summary, which also name the hosts that have reported later."""
        return [self._describe(kind) for kind in self._kinds.values()]

    def _add(self, origin: Origin, code: str | None, text: str, now: float) -> None:
        """Note a report, unless its host has reported too many kinds."""
        # With only the code as the key, the first host could put its words into all others' mouths.
        text = printable(text, MAX_TEXT_LENGTH)
        key = (code, kind_of(text))
        first_hosts = (kind.origins[0].host for kind in self._kinds.values())
        if key not in self._kinds and countOf(first_hosts, origin.host) == _MAX_KINDS_PER_HOST:
            return

        kind = self._kinds.setdefault(key, _Kind(code, text, show_at=now + _GATHERING_S))
        if origin not in kind.origins:
            kind.origins.append(origin)

    def _describe(self, kind: _Kind) -> Notice:
        """The warning about one kind of report.

        Warns:
            host-device-warning: A device or its script has warned on one of the --hosts.
                Fix: Look up the code in the message on this page.
            host-process-failed: A device process on one of the --hosts has failed.
                Fix: Correct the error in the message. The host's log has the details.
        """
        devices = tuple(sorted(set(chain(*(origin.devices for origin in kind.origins)))))
        first_host = kind.hosts[0]
        report = f"{first_host} reports {quoted(kind.text)} (seen on {join_names(kind.hosts)})"
        if kind.code is not None:
            return Notice("host-device-warning", f"{kind.code}: {report}", devices)

        text = f"{report}; {FAILURE_FIX} (see {self._logs}); {ABSENT_ATTACKERS}"
        return Notice("host-process-failed", text, devices)


def quoted(text: str) -> str:
    """Mark the text of a host as a quotation, which it cannot end early."""
    return '"' + printable(text, MAX_TEXT_LENGTH).replace('"', "'") + '"'
